"""A worker's own values, kept while the mean model is in their place (contract C11)."""

from __future__ import annotations

import math
import sys
import threading
import warnings
from collections.abc import Iterable, Sequence
from weakref import WeakSet

import torch
from torch import Tensor, nn

from consensus_opt.optimizer.modes import Modes
from consensus_opt.rounds.inventory import Inventory
from consensus_opt.transports.tensors import (
    can_be_averaged,
    checksum,
    in_memory_order,
    local,
    overwrite,
)

_OPEN: WeakSet[Snapshot] = WeakSet()
_LOCK = threading.Lock()


class Snapshot:
    """Copies of the models' buffers and of other tensors, and where all parameters lie.

    Snapshots of several optimizers over one model may be restored in any order: the earliest one
    has the worker's own values, and later ones then forget those tensors.

    Attributes:
        values: By ``id``, each tensor, a view of its memory, and the copy.
    """

    def __init__(self, models: Sequence[nn.Module], tensors: Iterable[Tensor] = ()) -> None:
        modules = (each for model in models for each in model.modules())
        # TorchScript keeps its buffers elsewhere.
        self._buffers = [(m, dict(m._buffers)) for m in modules if hasattr(m._buffers, "update")]
        self.values: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        self._places: dict[int, tuple[Tensor, Tensor]] = {}
        self._note_places(p for model in models for p in model.parameters())
        self._copy(buffer for model in models for buffer in model.buffers())
        self.add(list(tensors))
        self._later: WeakSet[Snapshot] = WeakSet()
        with _LOCK:
            for earlier in _OPEN:
                earlier._later.add(self)
            _OPEN.add(self)

    def add(self, tensors: Sequence[Tensor]) -> None:
        """Keep these parameters too."""
        self._note_places(tensors)
        self._copy(tensors)

    @torch.no_grad()
    def restore(self) -> None:
        """Restore all values, also of tensors that were moved (``module.half()``) or replaced."""
        for _, view, copy in self.values.values():
            overwrite(view, copy)
        for module, buffers in self._buffers:
            module._buffers.update(
                {n: b for n, b in buffers.items() if not _is_cache(module, n, b)}
            )
        for tensor, own in self._places.values():
            if _place(tensor) != _place(own):
                tensor.data = own
        with _LOCK:
            for later in self._later:
                for key in self.values:
                    later.values.pop(key, None)

    def _copy(self, tensors: Iterable[Tensor]) -> None:
        for tensor in tensors:
            # A cache that was made in inference mode cannot be written outside of it.
            if (
                id(tensor) not in self.values
                and can_be_averaged(tensor)
                and not tensor.is_inference()
            ):
                self.values[id(tensor)] = tensor, (view := in_memory_order(tensor)), view.clone()

    def _note_places(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            self._places[id(parameter)] = parameter, parameter.data
            if (grad := parameter.grad) is not None and grad.layout == torch.strided:
                self._places[id(grad)] = grad, grad.data


class Writes:
    """Notices what the user writes to the mean model, which restoring the snapshot will undo."""

    def __init__(self, inventory: Inventory, snapshot: Snapshot, modes: Modes) -> None:
        self._inventory, self._snapshot, self._modes = inventory, snapshot, modes
        self._before = self._marks()

    def warn(self) -> None:
        """Warn if values differ from those of the mean model as it was put in place."""
        if sys.is_finalizing():
            return
        with self._modes.training():
            now = self._marks()
        changed = [
            name
            for (name, dtype), mark in now.items()
            if _differs(mark, self._before.get((name, dtype), mark), dtype)
        ]
        if changed:
            warnings.warn(
                f"{len(changed)} tensors of the mean model were changed after optimizer.eval() or "
                f"inside averaged() ({', '.join(changed[:3])}), and this worker's own values now "
                "replace them. To keep a change, such as loaded weights, make it after "
                "optimizer.train(); to change nothing, call model.eval()",
                stacklevel=1,
            )

    @torch.no_grad()
    def _marks(self) -> dict[tuple[str, torch.dtype], float]:
        """Return a checksum of each tensor; a norm where a change of mode may round its values."""
        rounded, weights = set(map(id, self._modes.written)), self._inventory.engine.weights()
        found = [tensor for tensor, _, _ in self._snapshot.values.values()]
        found += [weight for weight in weights if weight.requires_grad]
        return {
            (name, t.dtype): float(torch.linalg.vector_norm(local(t).abs().double()))
            if id(t) in rounded
            else int(checksum(t))
            for name, t in self._inventory.named(found, private=True).items()
            if local(t).numel()
        }


def _differs(mark: float, before: float, dtype: torch.dtype) -> bool:
    if isinstance(mark, int):
        return mark != before
    return not math.isclose(mark, before, rel_tol=4 * torch.finfo(dtype).eps)


def _is_cache(module: nn.Module, name: str, before: Tensor | None) -> bool:
    """Tell whether a buffer was rebuilt, and has to stay: the module may remember its length."""
    now = module._buffers.get(name)
    if now is None or before is None or now is before:
        return True
    is_moved = (now.dtype, now.device) != (before.dtype, before.device)
    is_unsaved = name in module._non_persistent_buffers_set
    return now.shape != before.shape or (is_unsaved and not is_moved)


def _place(tensor: Tensor) -> tuple[object, ...]:
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.device
