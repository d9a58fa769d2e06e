"""Finds a script's model for ``consensus-opt run``, where a library has only its parameters."""

import gc
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import Tensor, nn


def find_model(parameters: Iterable[Tensor], others: Iterable[Tensor] = ()) -> nn.Module:
    """Return a module that holds these parameters, so that its buffers can be averaged too.

    A parameter does not know its module, so this searches all live modules. It takes the largest
    ones whose trained parameters are all among ``parameters`` and ``others``, and leaves out
    wrappers, which only some ranks may have. Several modules are returned as a ``ModuleList``.
    """
    position = {id(p): index for index, p in enumerate(parameters)}
    allowed = position.keys() | set(map(id, others))
    modules = [each for each in gc.get_objects() if issubclass(type(each), nn.Module)]
    candidates = []
    for module in modules:
        with suppress(AttributeError):  # a module whose constructor has not run
            trained = {id(p) for p in nn.Module.parameters(module) if p.requires_grad}
            if trained <= allowed and trained & position.keys():
                candidates.append(module)
    chosen: dict[int, nn.Module] = {}  # by the position of its first parameter
    for module in sorted(candidates, key=_preference):
        new = [position.pop(id(p)) for p in module.parameters() if id(p) in position]
        if new:
            chosen[min(new)] = module
    ordered = [chosen[first] for first in sorted(chosen)]
    return ordered[0] if len(ordered) == 1 else nn.ModuleList(ordered)


def _preference(module: nn.Module) -> tuple[int, bool, int]:
    """Sort modules with more tensors first, and a model before its traces and wrappers."""
    tensors = len([*module.parameters(), *module.buffers()])
    return -tensors, isinstance(module, torch.jit.ScriptModule), len(list(module.modules()))
