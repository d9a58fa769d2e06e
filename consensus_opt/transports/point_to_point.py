"""Gossip over point-to-point messages.

A bucket is sent without a copy. What arrives is mixed in while the next buckets are in flight.

Products and sums are separate operations, never a fused multiply-add, so that each rounds once and
the result is bitwise identical however tensors are split into buckets.
"""

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Protocol

import torch
from torch import Tensor

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.transport import (
    Pending,
    Terms,
    Then,
    Transport,
    arithmetic_dtype,
    terms,
)

_CHUNK_ELEMENTS = 1 << 18
"""Elements of a chunk that stays in the cache while it is mixed."""

Message = tuple[int, Tensor]
"""A peer, and the bytes to send to it or the buffer to receive from it."""


class AllToAll(Protocol):
    """What carries the messages of a bucket between the nodes."""

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending: ...


class PointToPoint(Transport):
    """A transport whose backend can send a tensor from one rank to another.

    It has ``local_headers`` if neighbours can compare headers faster than all ranks can.

    Attributes:
        announces_receives: Whether a sender waits for the receiver to announce each buffer, on the
            connection that also carries the receiver's own messages, as with gloo.
    """

    local_headers = True
    announces_receives = False

    @abstractmethod
    def post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        """Start all these messages, given as contiguous ``uint8`` tensors.

        Messages between the same two ranks arrive in the order in which they were posted.
        """

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending:
        """Send ``sends[m]`` to each other rank m, and receive ``receives[m]``; collective."""
        peers = [m for m in range(self.size) if m != self.rank]
        return self.post(
            [(m, sends[m].view(-1)) for m in peers if sends[m].numel()],
            [(m, receives[m].view(-1)) for m in peers if receives[m].numel()],
        )

    def duplicate(self) -> PointToPoint:
        """Return a transport over the same ranks with messages of its own; collective."""
        raise NotImplementedError(f"{self!r} has no duplicate(), which quantized gradients need")

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        """Start to send ``flat`` to the neighbours; ``wait()`` mixes what arrives into ``out``."""
        sends, own = mixing.sends(self.rank), terms(mixing, self.rank)
        self.bytes_sent += len(sends) * flat.numel() * flat.element_size()
        stack = ExitStack()
        buffers = [stack.enter_context(self.scratch(flat)) for _ in own.peers]
        pairs = zip(own.peers, buffers, strict=True)
        receives = [(peer, buffer.view(torch.uint8)) for (peer, _), buffer in pairs]
        pending = self.post([(peer, flat.view(torch.uint8)) for peer in sends], receives)
        stack.callback(mix, flat, own, buffers, out)  # it runs before the buffers are given back
        return Then(pending, stack.close)

    def gather_neighbours(self, values: Tensor, mixing: MixingMatrix) -> Tensor:
        """Gather values of the workers from which this one receives."""
        own = values.detach().contiguous().view(torch.uint8)
        peers = [peer for peer, _ in mixing.receives(self.rank)]
        rows = own.new_empty((len(peers), *own.shape))
        sends = [(peer, own) for peer in mixing.sends(self.rank)]
        self.post(sends, list(zip(peers, rows, strict=True))).wait()
        return rows.view(values.dtype).cpu()


def mix(own: Tensor, terms: Terms, received: Sequence[Tensor], out: Tensor) -> None:
    """Compute ``out <- scale (own_factor * own + sum_j factor_j received_j)``.

    Half precision is mixed in fp32 and rounded once at the end. What was received, in the order of
    ``terms.peers``, is overwritten; ``out`` may be ``own``.
    """
    length = _CHUNK_ELEMENTS if own.device.type == "cpu" else max(1, own.numel())
    for start in range(0, own.numel(), length):
        part = slice(start, start + length)
        _mix_part(own[part], terms, [each[part] for each in received], out[part])


def _mix_part(own: Tensor, terms: Terms, received: Sequence[Tensor], out: Tensor) -> None:
    wide = arithmetic_dtype(own.dtype)
    total = out if wide == own.dtype else torch.empty_like(own, dtype=wide)
    if terms.own != 1.0:
        torch.mul(own.to(wide), terms.own, out=total)
    elif total is not own:
        total.copy_(own)
    for (_, factor), values in zip(terms.peers, received, strict=True):
        total.add_(values.to(wide) if factor == 1.0 else values.to(wide).mul_(factor))
    if terms.scale != 1.0:
        total.mul_(terms.scale)
    if total is not out:
        out.copy_(total)
