"""Modules whose ``train()`` and ``eval()`` write weights or caches, such as merged LoRA layers.

What such a module did with one set of weights, it cannot undo with another. So weights are only
exchanged in training mode, and the module then returns to its mode (contract C11).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt.transports.tensors import has_mean

_PLAIN = (nn.Module.train, DistributedDataParallel.train)


class Modes:
    """The modes of all modules with a ``train()`` of their own, and of the modules inside them.

    Attributes:
        written: The parameters that a change of mode may write: those of a layer, not of a model.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        own = [m for model in models for m in model.modules() if type(m).train not in _PLAIN]
        self._modules = list(nn.ModuleList(own).modules())[1:]
        self._first = self._now()
        self.written = [p for m in own for p in m.parameters(_is_layer(m)) if has_mean(p)]

    @contextmanager
    def training(self) -> Iterator[None]:
        """Hold the modules in training mode for a while."""
        before = self._now()
        self._set([True] * len(before))
        try:
            yield
        finally:
            self._set(before)

    def restore_in_first_modes(self, restore: Callable[[], None]) -> None:
        """Restore weights that were copied in the first modes, and return to the current modes."""
        current = self._now()
        self._set([True] * len(current))
        if not all(self._first):
            restore()  # for caches that eval() computes
            self._set(self._first)
        restore()
        self._set(current)

    def _now(self) -> list[bool]:
        return [module.training for module in self._modules]

    def _set(self, modes: Sequence[bool]) -> None:
        for module, mode in zip(self._modules, modes, strict=True):  # parents come first
            if module.training != mode:
                module.train(mode)


def _is_layer(module: nn.Module) -> bool:
    return not any(list(child.children()) for child in module.children())
