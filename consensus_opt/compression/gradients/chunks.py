"""Cuts the blocks of a message into chunks, on which the plain operations of the codec work.

A chunk may hold many small runs, or a part of a large one. That limits both the temporary memory
and the number of operations.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.columns import BLOCK, Run, ceil_div
from consensus_opt.compression.gradients.tables import Table


class _Segment(NamedTuple):
    """The part of a run that lies in one chunk."""

    run: Run
    offset: int  # the number of its first value in the run
    size: int
    row: int  # its first block in the chunk


class Chunk:
    """Consecutive blocks of a message, and where their values lie in the flat tensor.

    Contiguous values are copied as slices, and the blocks of a run with gaps are copied by index.
    """

    def __init__(self, rows: slice, segments: list[_Segment], device: torch.device) -> None:
        self.rows = rows
        self._in_flat: list[slice] = []  # the spans of contiguous values
        self._in_blocks: list[slice] = []  # the same spans in the flattened blocks
        strided = []  # each whole block's row in the chunk, and its start in the flat tensor
        for run, offset, size, row in segments:
            whole = size // BLOCK if run.gap else 0
            if whole:
                blocks = np.arange(whole)
                strided.append([row + blocks, run.position(offset + blocks * BLOCK)])
            rest = size - whole * BLOCK
            if rest:
                start = run.position(offset + whole * BLOCK)
                first = (row + whole) * BLOCK
                self._in_flat.append(slice(start, start + rest))
                self._in_blocks.append(slice(first, first + rest))
        self._strided = Table(np.concatenate(strided, 1), device) if strided else None

    def view(self, flat: Tensor) -> Tensor | None:
        """Return the blocks without a copy, if they are whole and follow each other."""
        if self._strided is not None:
            return None
        start = self._in_flat[0].start
        for in_flat, in_blocks in zip(self._in_flat, self._in_blocks, strict=True):
            if in_blocks.stop % BLOCK or in_flat.start != start + in_blocks.start:
                return None
        return flat[start : self._in_flat[-1].stop].view(-1, BLOCK)

    def read(self, flat: Tensor) -> Tensor:
        """Return the blocks, as a view or else as a copy that is padded with zeros."""
        view = self.view(flat)
        if view is not None:
            return view
        blocks = flat.new_zeros(self.rows.stop - self.rows.start, BLOCK)
        if self._in_flat:
            torch._foreach_copy_(_spans(blocks, self._in_blocks), _spans(flat, self._in_flat))
        if self._strided is not None:
            rows, starts = self._strided.on_device().unbind()
            values = flat.index_select(0, _positions(starts))
            blocks.index_copy_(0, rows, values.view(-1, BLOCK))
        return blocks

    def write(self, blocks: Tensor, flat: Tensor) -> None:
        """Copy the blocks to their places in ``flat``, without their padding."""
        view = self.view(flat)
        if view is not None:
            view.copy_(blocks)
            return
        blocks = blocks.to(flat.dtype)
        if self._in_flat:
            torch._foreach_copy_(_spans(flat, self._in_flat), _spans(blocks, self._in_blocks))
        if self._strided is not None:
            rows, starts = self._strided.on_device().unbind()
            flat.index_copy_(0, _positions(starts), blocks.index_select(0, rows).view(-1))


def _spans(values: Tensor, places: list[slice]) -> list[Tensor]:
    flat = values.view(-1)
    return [flat[span] for span in places]


def chunks_of(runs: Sequence[Run], most: int, device: torch.device) -> Iterator[Chunk]:
    """Cut the runs into chunks of ``most`` blocks, and a smaller last one."""
    first = 0  # the first block of the current chunk
    filled = 0  # its number of blocks so far
    segments: list[_Segment] = []
    for run in runs:
        offset = 0
        while offset < run.length:
            size = min(run.length - offset, (most - filled) * BLOCK)
            segments.append(_Segment(run, offset, size, filled))
            offset += size
            filled += ceil_div(size, BLOCK)
            if filled == most:
                yield Chunk(slice(first, first + most), segments, device)
                first += most
                filled = 0
                segments = []
    if segments:
        yield Chunk(slice(first, first + filled), segments, device)


def _positions(starts: Tensor) -> Tensor:
    """Return the positions of all values in the blocks that begin at ``starts``."""
    return (starts.unsqueeze(1) + torch.arange(BLOCK, device=starts.device)).view(-1)
