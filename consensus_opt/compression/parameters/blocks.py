"""The parameters as a sequence of blocks. Tensors share no block, and so no scale."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import cache, cached_property, partial
from itertools import accumulate, compress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.parameters.model import Runs
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import BLOCK
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import start_copy_to_device

ADDRESSABLE = torch.float32, torch.bfloat16, torch.float16
"""The dtypes that kernels read and write."""
_CPU_CHUNK = 1 << 19
_GPU_CHUNK = 1 << 23


class Chunk(NamedTuple):
    """Successive blocks that lie together in a message.

    Attributes:
        sent: Their rows in the message: those of the first bit, then those of the next.
        bits: The bits per parameter.
        at: The index of its blocks.
        groups: The index of their groups.
        views: Of the parameters in these blocks, and of the padding between them.
        widths: The number of values in each view.
        is_parameter: Whether each view is one of a parameter.
    """

    sent: slice
    bits: int
    at: slice
    groups: slice
    views: list[Tensor]
    widths: list[int]
    is_parameter: list[bool]


class Blocks:
    """Reads and changes ranges of blocks in the parameters' own memory.

    Attributes:
        group: Ranges begin and end at multiples of this many blocks.
        widths: The number of values in each tensor.
        starts: The first block of each tensor.
        count: The number of blocks; empty ones fill the last group.
        lengths: The number of values in each block, on the parameters' device.
        is_addressable: Whether fused kernels can read and write the parameters.
    """

    def __init__(self, x: Buckets, group: int) -> None:
        self.x = x
        self.group = group
        self.widths = [row.shape[-1] for row in x.rows]
        *self.starts, self._used = accumulate((-(-w // BLOCK) for w in self.widths), initial=0)
        self.count = -(-self._used // group) * group
        starts = zip(self.starts, self.widths, strict=True)
        short = {start + width // BLOCK: width % BLOCK for start, width in starts if width % BLOCK}
        short |= dict.fromkeys(range(self._used, self.count), 0)
        lengths = torch.full((self.count,), BLOCK, dtype=torch.float32, device="cpu")
        lengths[list(short)] = lengths.new_tensor(list(short.values()))
        self.lengths = start_copy_to_device(lengths.numpy(), x.device)
        self._is_on_one_device = all(row.device == x.device for row in x.rows)
        self.is_addressable = is_addressable(x)
        self._sampled: tuple[Runs, Tensor] | None = None
        self._last_chunks: tuple[object, list[Chunk]] = None, []

    @cached_property
    def addresses(self) -> Tensor:
        """The ``address_table`` of each block's first value."""
        firsts = [(i, range(0, width, BLOCK)) for i, width in enumerate(self.widths)]
        return address_table(self.x, firsts, self.count)

    def zeros(self) -> Tensor:
        """Return zeros in fp32 for all blocks, shape ``batch + (count, BLOCK)``."""
        return self.lengths.new_zeros(*self.x.batch, self.count, BLOCK)

    def zero_residual(self) -> Tensor:
        """Return zeros in bf16 for the blocks that a rank averages; in a pair there are none."""
        owned = self.count // self.group if self.group > 1 else 0
        return self.lengths.new_zeros(*self.x.batch, owned, BLOCK, dtype=torch.bfloat16)

    def sample(self, values: Tensor, runs: Runs) -> Tensor:
        """Return these runs of a tensor of shape ``batch + (count, BLOCK)``."""
        if self._sampled is None or self._sampled[0] is not runs:
            each = [np.arange(length) + self.starts[i] * BLOCK + at for i, at, length in runs]
            self._sampled = runs, start_copy_to_device(np.concatenate(each), self.x.device)
        return values.flatten(-2).index_select(-1, self._sampled[1])

    def rows(self, values: Tensor) -> list[Tensor]:
        """Return a view for each parameter, of a tensor of shape ``batch + (count, BLOCK)``."""
        places = zip(self.starts, self.widths, strict=True)
        return [values.flatten(-2).narrow(-1, start * BLOCK, width) for start, width in places]

    def sections(self, part: Part) -> Iterator[tuple[range, slice]]:
        """Yield blocks of a message, and their rows in it. Its parts wrap around at the end.

        A section fits a CPU's cache; on a GPU it is larger, because launches cost more. With
        several bits its length decides the order of the rows, and so is the same on all devices.
        """
        most = (_CPU_CHUNK if part.bits > 1 or self.x.device.type == "cpu" else _GPU_CHUNK) // BLOCK
        length = max(1, most // (self.group * math.prod(self.x.batch))) * self.group
        start, stop = (
            self.count // self.group * edge // part.total * self.group
            for edge in (part.number, part.number + part.size)
        )
        done = 0
        for selected in range(start, min(stop, self.count)), range(stop - self.count):
            for first in range(0, len(selected), length):
                blocks = selected[first : first + length]
                sent = slice(done, done + part.bits * len(blocks))
                yield blocks, sent
                done = sent.stop

    def chunks(self, part: Part) -> list[Chunk]:
        """Return the sections of a message as tensors; the last ones are kept for the next call."""
        key = part.number, part.total, part.size, part.bits
        if self._last_chunks[0] != key:
            self._last_chunks = key, [self._chunk(*each, part.bits) for each in self.sections(part)]
        return self._last_chunks[1]

    def _chunk(self, blocks: range, sent: slice, bits: int) -> Chunk:
        at = slice(blocks.start, blocks.stop)
        groups = slice(blocks.start // self.group, blocks.stop // self.group)
        views, widths, is_parameter, edges = self._padded
        start, stop = blocks.start * BLOCK, blocks.stop * BLOCK
        held = slice(bisect_right(edges, start) - 1, bisect_left(edges, stop))
        chunk = Chunk(sent, bits, at, groups, views[held], widths[held], is_parameter[held])
        for i in {held.start, held.stop - 1}:  # only these can reach beyond the range
            first = max(start, edges[i])
            if (width := min(stop, edges[i + 1]) - first) < widths[i]:
                chunk.views[i - held.start] = views[i].narrow(-1, first - edges[i], width)
                chunk.widths[i - held.start] = width
        return chunk

    @cached_property
    def _padded(self) -> tuple[list[Tensor], list[int], list[bool], list[int]]:
        """The last three fields of a chunk of all blocks, and the place where each view begins."""
        x = self.x
        found = []
        padding = cache(partial(torch.full, fill_value=math.nan, device=x.device))
        for row, width in zip(x.rows, self.widths, strict=True):
            found += [(row, True), (padding((*x.batch, -width % BLOCK), dtype=row.dtype), False)]
        empty_blocks = *x.batch, (self.count - self._used) * BLOCK
        found.append((padding(empty_blocks, dtype=x.rows[-1].dtype), False))
        views = [view for view, _ in found if view.shape[-1]]
        is_parameter = [flag for view, flag in found if view.shape[-1]]
        widths = [view.shape[-1] for view in views]
        return views, widths, is_parameter, list(accumulate(widths, initial=0))

    def read(self, chunk: Chunk) -> Tensor:
        """Return a copy of these blocks in fp32, shape ``batch + (k, BLOCK)``, padded with NaN."""
        views = chunk.views
        views = views if self._is_on_one_device else [each.to(self.x.device) for each in views]
        return torch.cat(views, -1).float().view(*self.x.batch, -1, BLOCK)

    def add(self, chunk: Chunk, changes: Tensor, factor: float) -> None:
        """Add ``factor * changes`` to these blocks."""
        parameters = list(compress(chunk.views, chunk.is_parameter))
        split = changes.flatten(-2).split_with_sizes(chunk.widths, -1)
        places = list(compress(split, chunk.is_parameter))
        if not self._is_on_one_device:
            places = [each.to(p.device) for p, each in zip(parameters, places, strict=True)]
        if parameters:
            torch._foreach_add_(parameters, places, alpha=factor)

    def difference(self, chunk: Chunk, reference: Tensor) -> Tensor:
        """Return ``x - reference`` in these blocks; 0 in the padding and where it is not finite."""
        return self.read(chunk).sub_(reference[..., chunk.at, :]).nan_to_num_(0.0, 0.0, 0.0)


def is_addressable(x: Buckets) -> bool:
    """Tell whether the parameters are one worker's, on one device, and ``ADDRESSABLE``."""
    return not x.batch and all(r.dtype in ADDRESSABLE and r.device == x.device for r in x.rows)


def address_table(x: Buckets, places: Iterable[tuple[int, range]], length: int) -> Tensor:
    """Return for these places in tensors their addresses, and the index in ``ADDRESSABLE``.

    The table has the shape ``(length, 2)``; rows beyond the places hold 0.
    """
    table = np.zeros((length, 2), np.int64)
    done = 0
    for i, at in places:
        row, rows = x.rows[i], table[done : done + len(at)]
        rows[:, 0] = row.data_ptr() + row.itemsize * np.arange(at.start, at.stop, at.step)
        rows[:, 1] = ADDRESSABLE.index(row.dtype)
        done += len(at)
    return start_copy_to_device(table, x.device)
