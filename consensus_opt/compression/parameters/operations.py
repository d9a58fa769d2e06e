"""The arithmetic of a one-bit round in plain operations of torch, for any device and batch.

``one_bit.py`` has the formulas, and ``fused.py`` the same in kernels. Whatever moves a reference
uses no fused multiply-add, which not all processors have.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.parameters.blocks import Blocks, Chunk
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import clear_padding, decode, encode, is_dense


class MeanFactors(NamedTuple):
    """A mean is applied as ``r += advance mean``, ``x += strength (mean - q)``."""

    advance: float
    strength: float


def advance(reference: Tensor, own: Tensor, theirs: Tensor, is_pair: bool, factor: float) -> Tensor:
    """Add ``factor`` times the received message to the reference; return ``theirs - own``, decoded.

    In a pair of workers, ``theirs`` is the peer's message, so the sum of both messages is added.
    """
    bits = own.shape[-2] // reference.shape[-2]
    own = decode(own, bits)
    theirs = decode(theirs, bits)
    mean = torch.add(theirs, own) if is_pair else theirs
    change = torch.sub(theirs, own, out=own)
    reference.add_(mean.mul_(factor))
    return change


class Operations:
    """Makes and applies the messages of a part, chunk by chunk.

    A ``message`` has the shape ``batch + (rows, BLOCK_BYTES)``, and what was ``received`` has an
    axis for its senders before the rows. A ``may_apply`` that holds False leaves x as it is.
    """

    # A subclass replaces these by the CPU kernels.
    _encode = staticmethod(encode)
    _decode = staticmethod(decode)
    _advance = staticmethod(advance)

    def __init__(self, blocks: Blocks, part: Part) -> None:
        self.blocks = blocks
        self._chunks = blocks.chunks(part)
        self.rows = self._chunks[-1].sent.stop if self._chunks else 0

    def tensors(self) -> list[Tensor]:
        """Return those of its own tensors that ``average`` uses."""
        return [self.blocks.lengths]

    def pack(self, reference: Tensor, gain: float, message: Tensor) -> None:
        """Write ``Q(x - r)`` to the message."""
        for chunk in self._chunks:
            self._pack_chunk(chunk, reference, gain, message[..., chunk.sent, :])

    def _pack_chunk(self, chunk: Chunk, reference: Tensor, gain: float, out: Tensor) -> None:
        values = self.blocks.difference(chunk, reference)
        self._encode(values, self.blocks.lengths[chunk.at], gain, out)

    def average(
        self,
        owner: int | slice,
        received: Tensor,
        state: Tensor,
        gain: float,
        message: Tensor,
        residual: Tensor,
    ) -> None:
        """Write ``Q(mean + e)`` to the message, and what that leaves to the residual.

        All of these hold one block of each group: number ``owner``, for stacked workers a slice.
        """
        owned = self.blocks.lengths.view(-1, self.blocks.group).T[owner]
        for chunk in self._chunks:
            sent = self._rows(chunk, chunk.bits)
            first = self._rows(chunk, 1)
            lengths = owned[..., chunk.groups]
            mean = self._decode(received[..., sent, :], chunk.bits).mean(-3)
            clear_padding(mean.add_(state[..., chunk.groups, :]), lengths)
            dense = is_dense(received[..., first, :]).any(-2)
            self._encode(mean, lengths, gain, message[..., sent, :], dense)
            residual[..., first, :] = mean.sub_(self._decode(message[..., sent, :], chunk.bits))

    def keep(self, residual: Tensor, state: Tensor) -> None:
        """Make the residual of ``average`` the new e."""
        for chunk in self._chunks:
            state[..., chunk.groups, :] = residual[..., self._rows(chunk, 1), :]

    def apply_mean(
        self,
        reference: Tensor,
        message: Tensor,
        received: Tensor,
        factors: MeanFactors,
        may_apply: Tensor | None,
    ) -> None:
        """Move r and x by the means that the owners of each group's blocks have sent.

        Two workers have groups of one block. They receive each other's message, and their sum and
        difference take the place of ``mean`` and ``mean - q``.
        """
        for chunk in self._chunks:
            by_owner = received[..., self._rows(chunk, chunk.bits), :]
            own = message[..., chunk.sent, :]
            theirs = by_owner.transpose(-2, -3).flatten(-3, -2)
            self._apply_chunk(chunk, reference[..., chunk.at, :], own, theirs, factors, may_apply)

    def _apply_chunk(
        self,
        chunk: Chunk,
        reference: Tensor,
        own: Tensor,
        theirs: Tensor,
        factors: MeanFactors,
        may_apply: Tensor | None,
    ) -> None:
        """Apply one chunk, given its rows of the reference and of both messages."""
        is_pair = self.blocks.group == 1
        change = self._advance(reference, own, theirs, is_pair, factors.advance)
        self.blocks.add(
            chunk, change if may_apply is None else change * may_apply, factors.strength
        )

    def apply_gossip(
        self,
        reference: Tensor,
        message: Tensor,
        received: Tensor,
        weights: Sequence[Sequence[float]],
        correction: Tensor,
        strength: float,
        may_apply: Tensor | None,
    ) -> None:
        """Move r by the message, c by what was received, and x by c.

        ``weights`` has a row for each sender, with its weight at each worker of this process.
        """
        for chunk in self._chunks:
            own = self._decode(message[..., chunk.sent, :], chunk.bits)
            for sender, each in enumerate(weights):
                weight = own.new_tensor(each)[:, None, None] if len(each) > 1 else each[0]
                theirs = self._decode(received[..., sender, chunk.sent, :], chunk.bits)
                correction[..., chunk.at, :].add_(theirs.sub_(own).mul_(weight))
            reference[..., chunk.at, :].add_(own)
            change = correction[..., chunk.at, :]
            self.blocks.add(chunk, change if may_apply is None else change * may_apply, strength)

    def _rows(self, chunk: Chunk, bits: int) -> slice:
        """Return the rows of a chunk's first bits among those of one owner."""
        start = chunk.sent.start // self.blocks.group
        length = (chunk.sent.stop - chunk.sent.start) // (self.blocks.group * chunk.bits)
        return slice(start, start + length * bits)
