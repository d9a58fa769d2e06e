"""The parameters as a sequence of blocks. Tensors share no block, and so no scale."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compressors.model import Runs
from consensus_opt.transports.compressors.signs import BLOCK, clear_padding

_CPU_CHUNK = 1 << 19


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
        self._sampled: tuple[Runs, Tensor] | None = None

    def sample(self, values: Tensor, runs: Runs) -> Tensor:
        """Return these runs of a tensor of shape ``batch + (count, BLOCK)``."""
        if self._sampled is None or self._sampled[0] is not runs:
            places = [np.arange(length) + self.starts[i] * BLOCK + at for i, at, length in runs]
            self._sampled = runs, torch.from_numpy(np.concatenate(places)).to(self.x.device)
        return values.flatten(-2).index_select(-1, self._sampled[1])

    def chunks(self, first: int, count: int, total: int) -> Iterator[tuple[slice, slice]]:
        """Yield the blocks of ``count`` of ``total`` equal parts, which wrap around at the end.

        Each chunk comes with its place among those blocks. It fits a CPU's cache; on a GPU it is
        larger, because launches cost more.
        """
        most = (_CPU_CHUNK if self.x.device.type == "cpu" else 1 << 23) // BLOCK
        length = max(1, most // (self.group * math.prod(self.x.batch))) * self.group
        groups = self.count // self.group
        done = 0
        for parts in (first, min(first + count, total)), (0, first + count - total):
            start, stop = (groups * each // total * self.group for each in parts)
            for at in range(start, stop, length):
                size = min(length, stop - at)
                yield slice(at, at + size), slice(done, done + size)
                done += size

    def read(self, at: slice) -> Tensor:
        """Return a copy of these blocks in fp32, shape ``batch + (k, BLOCK)``."""
        shape = *self.x.batch, at.stop - at.start, BLOCK
        values = torch.empty(shape, dtype=torch.float32, device=self.x.device)
        parameters, places = self.views(at, values)
        torch._foreach_copy_(places, parameters)
        return values

    def add(self, at: slice, changes: Tensor, factor: float) -> None:
        """Add ``factor * changes`` to these blocks."""
        parameters, places = self.views(at, changes)
        places = [each.to(p.device) for p, each in zip(parameters, places, strict=True)]
        torch._foreach_add_(parameters, places, alpha=factor)

    def difference(self, at: slice, reference: Tensor) -> Tensor:
        """Return ``x - reference`` in these blocks; 0 in the padding and where it is not finite."""
        values = self.read(at).sub_(reference[..., at, :]).nan_to_num_(0.0, 0.0, 0.0)
        short = self._short[bisect_left(self._short, at.start) : bisect_left(self._short, at.stop)]
        if not values.is_cpu:  # launches cost more than a pass over memory
            return clear_padding(values, self.lengths[at]) if short else values
        for block in short:
            values[..., block - at.start, int(self.lengths[block]) :] = 0
        return values

    def views(self, at: slice, values: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Return the parameters in these blocks, and their places in ``values``."""
        flat = values.flatten(-2)
        parameters: list[Tensor] = []
        places: list[Tensor] = []
        first = bisect_right(self.starts, at.start) - 1
        for i in range(first, bisect_right(self.starts, at.stop - 1)):
            offset = (self.starts[i] - at.start) * BLOCK
            row = self.x.rows[i]
            if offset < 0 or offset + self.widths[i] > flat.shape[-1]:  # slicing takes time
                row = row[..., max(0, -offset) : flat.shape[-1] - offset]
            parameters.append(row)
            places.append(flat.narrow(-1, max(0, offset), parameters[-1].shape[-1]))
        return parameters, places
