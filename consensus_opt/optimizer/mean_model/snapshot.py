"""A worker's own values, copied while the mean model is in their place (contract C11)."""

import threading
from collections.abc import Iterable, Sequence
from weakref import WeakSet

import torch
from torch import Tensor, nn

from consensus_opt.transports.tensors import can_be_averaged, in_memory_order, overwrite

_OPEN: WeakSet[Snapshot] = WeakSet()
_LOCK = threading.Lock()


class Snapshot:
    """Copies of the models' buffers and of other tensors, and the storage of all parameters.

    Snapshots of several optimizers over one model may be restored in any order: the earliest one
    has the worker's own values, and later ones then forget those tensors.

    Attributes:
        values: By ``id``, each tensor, a view of its memory, and the copy.
        later: The snapshots that were made after this one.
    """

    def __init__(self, models: Sequence[nn.Module], tensors: Iterable[Tensor] = ()) -> None:
        make_writable(models)
        modules = (*model.modules() for model in models)
        # TorchScript keeps its buffers elsewhere.
        self._buffers = [(m, dict(m._buffers)) for m in modules if hasattr(m._buffers, "update")]
        self.values: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        self._storages: dict[int, tuple[Tensor, Tensor]] = {}
        self._note_storage(p for model in models for p in model.parameters())
        self._copy(buffer for model in models for buffer in model.buffers())
        self.add(list(tensors))
        self.later: WeakSet[Snapshot] = WeakSet()
        with _LOCK:
            for earlier in _OPEN:
                earlier.later.add(self)
            _OPEN.add(self)

    def add(self, tensors: Sequence[Tensor]) -> None:
        self._note_storage(tensors)
        self._copy(tensors)

    @torch.no_grad()
    def restore(self) -> None:
        """Restore all values, also of tensors that were moved (``module.half()``) or replaced."""
        for _, view, copy in self.values.values():
            overwrite(view, copy)
        for module, buffers in self._buffers:
            kept = {name: b for name, b in buffers.items() if not _is_cache(module, name, b)}
            module._buffers.update(kept)
        for tensor, own in self._storages.values():
            if _storage_of(tensor) != _storage_of(own):
                tensor.data = own
        with _LOCK:
            for later in self.later:
                for key in self.values:
                    later.values.pop(key, None)

    def _copy(self, tensors: Iterable[Tensor]) -> None:
        for tensor in tensors:
            if id(tensor) not in self.values and can_be_averaged(tensor):
                self.values[id(tensor)] = tensor, (view := in_memory_order(tensor)), view.clone()

    def _note_storage(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            self._storages[id(parameter)] = parameter, parameter.data
            if (grad := parameter.grad) is not None and grad.layout == torch.strided:
                self._storages[id(grad)] = grad, grad.data


def make_writable(models: Sequence[nn.Module]) -> None:
    """Replace buffers that were made in inference mode, and cannot be written outside of it."""
    with torch.inference_mode(False):
        for module in (*model.modules() for model in models):
            for name, buffer in module.named_buffers(recurse=False):
                if buffer.is_inference():
                    module._buffers[name] = buffer.clone()


def _is_cache(module: nn.Module, name: str, before: Tensor | None) -> bool:
    """Tell whether a buffer is a cache that the module has rebuilt, and must not be restored.

    The module may remember the length of the new cache.
    """
    now = module._buffers.get(name)
    if now is None or before is None or now is before:
        return True
    is_moved = (now.dtype, now.device) != (before.dtype, before.device)
    is_unsaved = name in module._non_persistent_buffers_set
    return now.shape != before.shape or (is_unsaved and not is_moved)


def _storage_of(tensor: Tensor) -> tuple[object, ...]:
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.device
