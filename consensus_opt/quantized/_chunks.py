"""Cuts the blocks of a message into chunks, on which the plain operations of the codec work.

A chunk may hold many small runs, or a part of a large one. That limits both the temporary memory
and the number of operations.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.quantized._columns import BLOCK, Run, ceil_div, repeated


class _Piece(NamedTuple):
    """The part of a run that lies in one chunk."""

    in_flat: slice  # its values in the flat tensor
    in_blocks: slice  # the same values in the chunk's flattened blocks
    shifts: slice  # its run's shifts in the flattened header
    offset: int  # the position of its first value in its run


class Chunk(NamedTuple):
    """Consecutive blocks of a message."""

    rows: slice
    pieces: list[_Piece]

    def view(self, flat: Tensor) -> Tensor | None:
        """Return the blocks without a copy, if they are whole and follow each other."""
        start = self.pieces[0].in_flat.start
        stop = self.pieces[-1].in_flat.stop
        for piece in self.pieces:
            if piece.in_blocks.stop % BLOCK or piece.in_flat.start != start + piece.in_blocks.start:
                return None
        return flat[start:stop].view(-1, BLOCK)

    def read(self, flat: Tensor) -> Tensor:
        """Return the blocks, as a view or else as a copy that is padded with zeros."""
        blocks = self.view(flat)
        if blocks is None:
            blocks = flat.new_zeros(self.rows.stop - self.rows.start, BLOCK)
            torch._foreach_copy_(self._in_blocks(blocks), self._in_flat(flat))
        return blocks

    def write(self, blocks: Tensor, flat: Tensor) -> None:
        """Copy the blocks to their places in ``flat``, without their padding."""
        view = self.view(flat)
        if view is None:
            torch._foreach_copy_(self._in_flat(flat), self._in_blocks(blocks.to(flat.dtype)))
        else:
            view.copy_(blocks)

    def spread(self, factors: Tensor | None) -> Tensor | None:
        """Return the factor ``2^-shift`` of each value, in the shape of the blocks.

        The last axis of ``factors`` has those of a whole header. An axis of senders may precede it.
        """
        if factors is None:
            return None
        senders = factors.shape[:-1]
        parts = []
        for piece in self.pieces:
            padded = ceil_div(piece.in_blocks.stop - piece.in_blocks.start, BLOCK) * BLOCK
            if piece.shifts.start == piece.shifts.stop:  # its run has no columns
                parts.append(factors.new_ones(*senders, padded))
            else:
                parts.append(repeated(factors[..., piece.shifts], piece.offset, padded))
        joined = torch.cat(parts, -1) if len(parts) > 1 else parts[0]
        return joined.view(*senders, -1, BLOCK)

    def _in_flat(self, flat: Tensor) -> list[Tensor]:
        return [flat[piece.in_flat] for piece in self.pieces]

    def _in_blocks(self, blocks: Tensor) -> list[Tensor]:
        values = blocks.view(-1)
        return [values[piece.in_blocks] for piece in self.pieces]


def chunks_of(runs: Sequence[Run], most: int) -> Iterator[Chunk]:
    """Cut the runs into chunks of ``most`` blocks, and a smaller last one."""
    first = 0  # the first block of the current chunk
    filled = 0  # its number of blocks so far
    pieces: list[_Piece] = []
    first_shift = 0
    for run in runs:
        shifts = slice(first_shift, first_shift + run.width)
        first_shift += run.header_rows * BLOCK
        offset = 0
        while offset < run.length:
            size = min(run.length - offset, (most - filled) * BLOCK)
            in_flat = slice(run.start + offset, run.start + offset + size)
            in_blocks = slice(filled * BLOCK, filled * BLOCK + size)
            pieces.append(_Piece(in_flat, in_blocks, shifts, offset))
            offset += size
            filled += ceil_div(size, BLOCK)
            if filled == most:
                yield Chunk(slice(first, first + most), pieces)
                first += most
                filled = 0
                pieces = []
    if pieces:
        yield Chunk(slice(first, first + filled), pieces)
