"""The parameters as a sequence of blocks. Tensors share no block, and so no scale."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, groupby
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compressors.model import Runs
from consensus_opt.transports.compressors.plain import Part
from consensus_opt.transports.compressors.signs import BLOCK, clear_padding

_CPU_CHUNK = 1 << 19


class Chunk(NamedTuple):
    """Blocks that are encoded together.

    Attributes:
        ranges: Their numbers.
        at: The same as an index.
        groups: The index of their groups.
        sent: Their rows in the message: those of the first bit, then those of the next.
        bits: A value.
    """

    ranges: Sequence[range]
    at: slice | Tensor
    groups: slice | Tensor
    sent: slice
    bits: int = 1


class Blocks:
    """Reads and changes ranges of blocks in the parameters' own memory.

    Attributes:
        x: The parameters.
        group: Ranges begin and end at multiples of this many blocks.
        widths: The number of values in each tensor.
        starts: The first block of each tensor.
        count: The number of blocks; empty ones fill the last group.
        lengths: The number of values in each block, on the parameters' device.
    """

    def __init__(self, x: Buckets, group: int) -> None:
        self.x = x
        self.group = group
        self.widths = [row.shape[-1] for row in x.rows]
        *self.starts, used = accumulate((-(-width // BLOCK) for width in self.widths), initial=0)
        self.count = -(-used // group) * group
        starts = zip(self.starts, self.widths, strict=True)
        short = {start + width // BLOCK: width % BLOCK for start, width in starts if width % BLOCK}
        short |= dict.fromkeys(range(used, self.count), 0)
        self._short = list(short)
        lengths = torch.full((self.count,), BLOCK, dtype=torch.float32, device="cpu")
        lengths[self._short] = lengths.new_tensor(list(short.values()))
        self.lengths = lengths.to(x.device)
        self._sampled: tuple[Runs, NDArray[Any], Tensor] | None = None

    def places(self, runs: Runs) -> tuple[NDArray[Any], Tensor]:
        """Return the block of each value in these runs, and on the device its exact place."""
        if self._sampled is None or self._sampled[0] is not runs:
            each = [np.arange(length) + self.starts[i] * BLOCK + at for i, at, length in runs]
            places = np.concatenate(each)
            self._sampled = runs, places // BLOCK, torch.from_numpy(places).to(self.x.device)
        return self._sampled[1:]

    def sample(self, values: Tensor, runs: Runs) -> Tensor:
        """Return these runs of a tensor of shape ``batch + (count, BLOCK)``."""
        return values.flatten(-2).index_select(-1, self.places(runs)[1])

    def chunks(self, part: Part) -> Iterator[Chunk]:
        """Yield the blocks of a message; a range of parts wraps around at the end.

        A chunk fits a CPU's cache; on a GPU it is larger, because launches cost more. For the same
        reason it gathers scattered parts that get the same bits.
        """
        most = (_CPU_CHUNK if self.x.device.type == "cpu" else 1 << 23) // BLOCK
        length = max(1, most // (self.group * math.prod(self.x.batch))) * self.group
        done = 0
        for bits, ranges in self._selected(part):
            for each in _packed(ranges, length):
                sent = slice(done, done + bits * sum(map(len, each)))
                yield Chunk(each, self._index(each, 1), self._index(each, self.group), sent, bits)
                done = sent.stop

    def whole(self) -> Chunk:
        """Return all blocks."""
        every = slice(0, self.count)
        return Chunk([range(self.count)], every, slice(0, self.count // self.group), every)

    def _selected(self, part: Part) -> list[tuple[int, list[range]]]:
        total = len(part.bits) or part.total

        def blocks(*parts: int) -> range:
            return range(*(self.count // self.group * p // total * self.group for p in parts))

        if not part.bits:
            end = part.number + part.size
            return [(1, [blocks(part.number, min(end, total))]), (1, [blocks(0, end - total)])]
        by_bits: dict[int, list[range]] = {}
        for bits, alike in groupby(range(total), part.bits.__getitem__):
            numbers = list(alike)
            by_bits.setdefault(bits, []).append(blocks(numbers[0], numbers[-1] + 1))
        return [each for each in by_bits.items() if each[0]]

    def _index(self, ranges: Sequence[range], unit: int) -> slice | Tensor:
        if len(ranges) == 1:
            return slice(ranges[0].start // unit, ranges[0].stop // unit)
        numbers = np.concatenate([np.arange(r.start // unit, r.stop // unit) for r in ranges])
        return torch.from_numpy(numbers).to(self.x.device, non_blocking=True)

    def read(self, chunk: Chunk) -> Tensor:
        """Return a copy of these blocks in fp32, shape ``batch + (k, BLOCK)``."""
        shape = *self.x.batch, sum(map(len, chunk.ranges)), BLOCK
        values = torch.empty(shape, dtype=torch.float32, device=self.x.device)
        parameters, places = self.views(chunk, values)
        torch._foreach_copy_(places, parameters)
        return values

    def add(self, chunk: Chunk, changes: Tensor, factor: float) -> None:
        """Add ``factor * changes`` to these blocks."""
        parameters, places = self.views(chunk, changes)
        places = [each.to(p.device) for p, each in zip(parameters, places, strict=True)]
        torch._foreach_add_(parameters, places, alpha=factor)

    def difference(self, chunk: Chunk, reference: Tensor) -> Tensor:
        """Return ``x - reference`` in these blocks; 0 in the padding and where it is not finite."""
        values = self.read(chunk).sub_(reference[..., chunk.at, :]).nan_to_num_(0.0, 0.0, 0.0)
        find = partial(bisect_left, self._short)
        short = [
            (block, row + block - at.start)
            for at, row in _with_rows(chunk.ranges)
            for block in self._short[find(at.start) : find(at.stop)]
        ]
        if not values.is_cpu:  # launches cost more than a pass over memory
            return clear_padding(values, self.lengths[chunk.at]) if short else values
        for block, row in short:
            values[..., row, int(self.lengths[block]) :] = 0
        return values

    def views(self, chunk: Chunk, values: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Return the parameters in these blocks, and their places in ``values``."""
        flat = values.flatten(-2)
        parameters: list[Tensor] = []
        places: list[Tensor] = []
        for at, first_row in _with_rows(chunk.ranges):
            first = bisect_right(self.starts, at.start) - 1
            for i in range(first, bisect_right(self.starts, at.stop - 1)):
                offset = (self.starts[i] - at.start) * BLOCK
                row = self.x.rows[i]
                if offset < 0 or offset + self.widths[i] > len(at) * BLOCK:  # slicing takes time
                    row = row[..., max(0, -offset) : len(at) * BLOCK - offset]
                parameters.append(row)
                places.append(flat.narrow(-1, first_row * BLOCK + max(0, offset), row.shape[-1]))
        return parameters, places


def _with_rows(ranges: Sequence[range]) -> Iterable[tuple[range, int]]:
    """Pair each range with the number of blocks before it."""
    return zip(ranges, accumulate(map(len, ranges), initial=0), strict=False)


def _packed(ranges: Iterable[range], length: int) -> Iterator[list[range]]:
    """Cut and gather ranges into lists of ``length`` blocks, and one for the rest."""
    packed: list[range] = []
    room = length
    for rest in ranges:
        while rest:
            packed.append(rest[:room])
            rest = rest[room:]
            if not (room := room - len(packed[-1])):
                yield packed
                packed = []
                room = length
    if packed:
        yield packed
