"""Notices writes to those buffers of a DistributedDataParallel that its next pass may read."""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parallel import DistributedDataParallel as DDP

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_FIRST_COMPARISONS = 4
"""Checksums are compared in this many passes after a broadcast, and then at the interval."""
_COMPARISON_INTERVAL = 32


class _Seen(NamedTuple):
    """A buffer as a broadcast has left it. While it is held here, no other tensor gets its id."""

    buffer: Tensor
    version: int
    checksum: Tensor


class BufferWrites:
    """Tells whether a buffer has changed since the last broadcast.

    A write through ``.data``, or by a custom kernel, leaves a tensor's version as it is. Checksums
    find those, but only in some passes, because comparing them waits for the GPU. After one such
    write, the buffers always count as changed.
    """

    def __init__(self) -> None:
        self._seen: dict[int, _Seen] | None = None
        self._passes = 0
        self._has_hidden_writes = False

    def reset(self, ddp: DDP) -> None:
        """Take note of the buffers after a broadcast."""
        if not self._has_hidden_writes:
            self._seen = {id(b): _Seen(b, b._version, _checksum(b)) for b in _readable(ddp)}
            self._passes = 0

    def are_found(self, ddp: DDP) -> bool:
        """Tell whether there has been a write; call it once in each pass."""
        if self._seen is None or self._has_hidden_writes:
            return True
        buffers = _readable(ddp)
        # Statistics that train again have to count as changed when their layer is next frozen.
        seen = {id(b): self._seen[id(b)] for b in buffers if id(b) in self._seen}
        self._seen = seen
        if any(id(b) not in seen or seen[id(b)].version != b._version for b in buffers):
            return True
        self._passes += 1
        if seen and (self._passes <= _FIRST_COMPARISONS or not self._passes % _COMPARISON_INTERVAL):
            differ = [each.checksum != _checksum(each.buffer) for each in seen.values()]
            self._has_hidden_writes = bool(torch.stack([d.to(ddp.device) for d in differ]).any())
        return self._has_hidden_writes


def _readable(ddp: DDP) -> list[Tensor]:
    """Return the buffers except for the statistics of norm layers in training mode.

    Such a layer only writes its statistics, and rank 0's do not depend on the other ranks'.
    """
    layers = (m for m in ddp.module.modules() if isinstance(m, _NormBase) and m.training)
    unread = {id(layer._buffers.get(name)) for layer in layers for name in _STATISTICS}
    return [each for each in ddp.modules_buffers if id(each) not in unread]


def _checksum(buffer: Tensor) -> Tensor:
    """Return the wrapping sum of a buffer's words, without waiting for its device."""
    if type(buffer) not in (Tensor, torch.nn.Parameter) or buffer.layout != torch.strided:
        return torch.zeros((), dtype=torch.int32, device=buffer.device)
    words = buffer.detach().resolve_conj().contiguous().view(-1)
    if words.numel() < 2:  # such a tensor may have any stride
        words = words.clone(memory_format=torch.contiguous_format)
    words = words.view(torch.uint8)
    if words.numel() and not (words.numel() % 4 or words.storage_offset() % 4):
        words = words.view(torch.int32)
    return words.sum(dtype=torch.int32)
