"""Checksums of the bits of parameters, for which the host never waits.

Each word of up to 32 bits is multiplied by an odd, pseudo-random 64-bit weight, and the products
are added modulo 2^64. So any change of one word changes the sum. Changes of several words, such as
two flipped signs or two swapped values, cancel with a probability of about 2^-32 at most.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.transports.tensors import in_memory_order, local
from consensus_opt.worker.handshake import fingerprint

ABSENT = 0
"""Stands for the checksum of a parameter that a rank does not compare."""
_CPU_WORDS = 1 << 16
_GPU_WORDS = 1 << 20
"""The size of a chunk. On a CPU it stays in the cache, and on a GPU it needs 16 MB for a moment."""
_NARROW_WORDS = {1: torch.uint8, 2: torch.int16}
_MULTIPLIER = 0x2545F4914F6CDD1D
"""An odd number without a pattern in its bits."""


class HostCopy(NamedTuple):
    """A few values that are being copied to the CPU."""

    values: Tensor
    event: Any  # a CUDA event that marks the end of a copy from a GPU; otherwise None

    @classmethod
    def start(cls, values: Tensor) -> HostCopy:
        on_host = values.to("cpu", non_blocking=values.is_cuda)
        event = torch.cuda.current_stream(values.device).record_event() if values.is_cuda else None
        return cls(on_host, event)

    def has_arrived(self) -> bool:
        return self.event is None or bool(self.event.query())


class Checksums:
    """Starts to compute a checksum for each parameter, given the tensors that hold its values."""

    def __init__(self, parameters: Sequence[Sequence[Tensor]]) -> None:
        self._count = len(parameters)
        self._owners = defaultdict[torch.device, list[int]](list)  # the parameter of each chunk
        chunks = defaultdict[torch.device, list[Tensor]](list)
        for index, tensors in enumerate(parameters):
            for tensor in map(local, tensors):
                if tensor.layout != torch.strided or hasattr(tensor, "__tensor_flatten__"):
                    continue  # it is sparse, or a subclass that wraps other tensors
                own = list(_chunks(_words(tensor)))
                chunks[tensor.device] += own
                self._owners[tensor.device] += [index] * len(own)
        self._copies = {device: HostCopy.start(_sums(own)) for device, own in chunks.items()}

    def have_arrived(self) -> bool:
        return all(copy.has_arrived() for copy in self._copies.values())

    def read(self) -> list[int]:
        """Return the checksums, which must have arrived."""
        sums: list[list[int]] = [[] for _ in range(self._count)]
        for device, copy in self._copies.items():
            for index, value in zip(self._owners[device], copy.values.tolist(), strict=True):
                sums[index].append(value)
        return [fingerprint(str(each)) if each else ABSENT for each in sums]


def _words(tensor: Tensor) -> Tensor:
    """View the bits of a tensor as integers, in the order in which they lie in memory."""
    reals = in_memory_order(tensor.conj() if tensor.is_conj() else tensor)
    if reals.itemsize > 4:  # the words of a value get an axis of their own
        reals = reals.unsqueeze(-1)
    return reals.view(_NARROW_WORDS.get(reals.itemsize, torch.int32))


def _chunks(words: Tensor) -> Iterator[Tensor]:
    """Cut a tensor into small views, also if there are gaps between its values."""
    most = _CPU_WORDS if words.is_cpu else _GPU_WORDS
    if words.numel() <= most:
        yield words
    elif words.is_contiguous():
        yield from torch.split(words.view(-1), most)
    else:
        for half in words.squeeze().chunk(2):
            yield from _chunks(half)


def _sums(chunks: list[Tensor]) -> Tensor:
    """Return the weighted sum of each chunk; that takes two kernels for each."""
    weights = _weights(max(each.numel() for each in chunks), chunks[0].device)
    return torch.stack([(each.reshape(-1) * weights[: each.numel()]).sum() for each in chunks])


def _weights(count: int, device: torch.device) -> Tensor:
    """Hash the positions, which gives the same weights on all ranks and needs no generator."""
    weights = torch.arange(1, count + 1, dtype=torch.int64, device=device)
    for _ in range(3):
        weights.mul_(_MULTIPLIER)
        weights.bitwise_xor_(weights >> 29)
    return weights.bitwise_or_(1)
