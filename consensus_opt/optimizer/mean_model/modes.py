"""Modules whose ``train()`` and ``eval()`` write weights or caches, such as merged LoRA layers.

A merge that such a module made with one set of weights cannot be undone with another. So weights
are swapped in training mode only, and the module's mode is then restored (contract C11).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt.transports.tensors import has_mean

_PLAIN = {nn.Module.train, nn.Module.eval, DistributedDataParallel.train}


class Modes:
    """The modes of modules with a ``train()`` or ``eval()`` of their own, and of those inside them.

    Attributes:
        modules: These modules, parents first.
        written: The parameters that a change of mode may write. If the module with its own
            ``train()`` is a single layer, these are all its parameters; otherwise only its direct
            ones.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        found = (*model.modules() for model in models)
        own = [m for m in found if {type(m).train, type(m).eval} - _PLAIN]
        self.modules = list(nn.ModuleList(own).modules())[1:]
        self.written = [p for m in own for p in m.parameters(_is_layer(m)) if has_mean(p)]
        self._original = self._current()
        layers = (vars(m) for m in own if _is_layer(m) and not m.training)
        self._flags = [(d, {k: v for k, v in d.items() if type(v) is bool}) for d in layers]

    @contextmanager
    def training(self) -> Iterator[None]:
        """Return a block in which these modules are in training mode."""
        before = self._current()
        self._set([True] * len(before))
        try:
            yield
        finally:
            self._set(before)

    def restore(self, in_training: Callable[[], None], at_first: Callable[[], None]) -> None:
        """Restore the worker's values, and the modes that the modules had at first.

        ``in_training`` restores the values that were copied in training mode. Then ``at_first``
        restores the values that were copied in the original modes.
        """
        with self.training():
            in_training()
            self._set(self._original)
            at_first()
            for attributes, flags in self._flags:  # such as "merged", which goes with those values
                attributes.update(flags)

    def _current(self) -> list[bool]:
        return [module.training for module in self.modules]

    def _set(self, modes: Sequence[bool]) -> None:
        for module, mode in zip(self.modules, modes, strict=True):
            if module.training != mode:
                trainable = [(p, p.requires_grad) for p in module.parameters()]
                (module.train if mode else module.eval)()
                for parameter, flag in trainable:
                    parameter.requires_grad = flag


class Adapters:
    """Carries the merges of PEFT's adapters over from the mean model to the worker's own.

    Attributes:
        merged: The layers whose frozen weights held an adapter when this object was made.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._models = models
        self._at_first = self._current()
        self._at_last: dict[nn.Module, list[str]] = {}
        self.merged = [layer for layer, names in self._at_first.items() if names]

    def undo(self) -> None:
        """Take back the script's merges and unmerges, while the mean model is still in place."""
        self._at_last = self._current()
        self._set(self._at_first)

    def redo(self) -> None:
        """Repeat what :meth:`undo` has taken back, once the worker's own adapters are in place."""
        self._set(self._at_last)

    def _current(self) -> dict[Any, list[str]]:
        """Return the names of the merged adapters of each layer.

        Layers that ZeRO stage 3 has emptied are left out, because nothing can be merged into them.
        """
        modules = (*model.modules() for model in self._models)
        layers = (m for m in modules if "merged_adapters" in vars(m))
        whole = (m for m in layers if all(p.numel() for p in m.parameters()))
        return {layer: list(vars(layer)["merged_adapters"]) for layer in whole}

    def _set(self, wanted: dict[nn.Module, list[str]]) -> None:
        for layer, names in self._current().items():
            if wanted.get(layer, names) == names:
                continue
            if names:
                layer.unmerge()
            if wanted[layer]:
                layer.merge(adapter_names=wanted[layer])


def _is_layer(module: nn.Module) -> bool:
    return not any(list(child.children()) for child in module.children())
