"""Finds the matrices among the parameters, and divides the bytes of a low-rank round."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.compression.parameters.factors import MAX_RANK, at_once
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import BLOCK
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import in_memory_order
from consensus_opt.transports.transport import Transport

MIN_SIDE = 32
"""In a narrower matrix, rank 1 already takes the bytes of most overlapped steps.

This value is not tuned.
"""
MAX_SHARE = 0.5
"""A round with more than this share of the bytes of all signs sends the signs themselves.

This value is not tuned.
"""
MAX_OTHERS = 0.25
"""A model with a larger share outside its matrices sends signs, and needs no copy of those.

This value is not tuned.
"""
OTHERS_BUDGET = 8
"""The other values are sent more often than in turn, in up to an eighth of a round's bytes.

This value is not tuned.
"""
_MARKED: Any = WeakIdKeyDictionary()
"""The matrices in each flat tensor. An attribute of the tensor would end up in checkpoints."""


class Matrix(NamedTuple):
    """A row-major matrix that begins at the index ``start`` of a flattened tensor."""

    start: int
    height: int
    width: int


def mark_matrices(flat: Tensor, matrices: Iterable[Matrix]) -> None:
    """Say which matrices lie in a tensor into which an engine has flattened several parameters."""
    _MARKED[flat] = sorted(matrices)


def sides_of(shape: Sequence[int]) -> tuple[int, int]:
    """Return the height and width of a tensor: its first axis longer than 1, and all later ones."""
    height, *others = [size for size in shape if size != 1] or [1]
    return height, math.prod(others)


class Batch(NamedTuple):
    """Like matrices that are multiplied together; ``places`` has each one's tensor and start."""

    height: int
    width: int
    places: list[tuple[int, int]]

    def views(self, rows: Sequence[Tensor]) -> list[Tensor]:
        """Return the matrices in these flattened tensors, shape ``batch + (height, width)``."""
        shape = self.height, self.width
        flat = (rows[i].narrow(-1, start, math.prod(shape)) for i, start in self.places)
        return [torch.unflatten(each, -1, shape) for each in flat]


class Split:
    """The parameters as batches of matrices, and the other values.

    Attributes:
        group: Messages consist of groups of this many blocks, as in ``Blocks``.
        batches: The matrices. There are none if they make up too little of the model, or if it
            lies on several devices.
        bits: The bits of each value of a factor. The mean of more than two workers is quantized
            again, and without error feedback, for which one bit would be too coarse.
    """

    def __init__(self, x: Buckets, group: int) -> None:
        self.x = x
        self.group = group
        self.bits = 1 if group == 1 else 2
        self._others: list[tuple[int, int, int]] = []  # the tensor, start and length of each run
        by_kind: dict[tuple[int, int, torch.dtype], list[tuple[int, int]]] = {}
        for i, row in enumerate(x.rows):
            done = 0
            for matrix in _matrices_in(x, i):
                self._others.append((i, done, matrix.start - done))
                done = matrix.start + matrix.height * matrix.width
                kind = matrix.height, matrix.width, row.dtype
                by_kind.setdefault(kind, []).append((i, matrix.start))
            self._others.append((i, done, row.shape[-1] - done))
        self.batches: list[Batch] = []
        for (m, n, _), places in by_kind.items():
            most = at_once(m * n, x.device)
            self.batches += [Batch(m, n, places[i : i + most]) for i in range(0, len(places), most)]
        self._ranks_by_size: dict[int, int] = {}
        self._others = [run for run in self._others if run[-1]]
        other_lengths = [length for _, _, length in self._others]
        widths = [row.shape[-1] for row in x.rows]
        is_on_one_device = all(row.device == x.device for row in x.rows)
        if not is_on_one_device or sum(other_lengths) > MAX_OTHERS * sum(widths):
            self.batches = []
        self._all_groups = self._groups(map(_blocks, widths))
        self._other_groups = self._groups(map(_blocks, other_lengths))

    def others(self, rows: Sequence[Tensor]) -> list[Tensor]:
        """Return views of the values of these flattened tensors that lie in no matrix."""
        return [rows[i].narrow(-1, start, length) for i, start, length in self._others]

    def part_of_others(self, part: Part) -> Part:
        """Return the part of the other values that goes with this part of the whole model."""
        speed = max(1, self._all_groups // max(1, OTHERS_BUDGET * self._other_groups))
        size = min(part.total, speed * part.size)
        return part._replace(number=speed * part.number % part.total, size=size)

    def rank(self, part: Part) -> int:
        """Return the highest rank that takes no more bytes than this part's signs; 0 sends those.

        It depends on no state, so a rank that lacks the state still knows the size of a message.
        """
        if not self.batches or part.size > MAX_SHARE * part.total:
            return 0
        if part.size not in self._ranks_by_size:
            others = math.ceil(self._other_groups * self.part_of_others(part).size / part.total)
            groups = (self._all_groups * part.size // part.total - others) // self.bits
            ranks = range(1, max(self.ranks(MAX_RANK)) + 1)
            found = bisect_right(ranks, groups, key=lambda k: self._groups(self.blocks(k)))
            self._ranks_by_size[part.size] = found
        return self._ranks_by_size[part.size]

    def ranks(self, rank: int) -> list[int]:
        """Return the rank of each batch: that one, or less if the batch's signs would cost less."""
        sides = ((batch.height, batch.width) for batch in self.batches)
        return [min(rank, m * n // (self.bits * (m + n))) for m, n in sides]

    def joined_shapes(self, rank: int) -> list[tuple[int, int]]:
        """Return for each batch the number of its matrices, and of values in the factors of one."""
        pairs = zip(self.batches, self.ranks(rank), strict=True)
        return [(len(batch.places), k * (batch.height + batch.width)) for batch, k in pairs]

    def batches_to_send(self, rank: int, transport: Transport) -> Iterable[int]:
        """Return the batches whose factors this rank has to compute.

        Between two nodes, each rank sends one contiguous shard of the message, and gets the others
        from its node. Among more nodes it sends some blocks of every matrix.
        """
        *inside, _ = transport.levels()
        if not inside or self.group > 1:
            return range(len(self.batches))
        node = inside[0]
        edges = list(accumulate(self.blocks(rank), initial=0))
        start, stop = (edges[-1] * edge // node.size for edge in (node.rank, node.rank + 1))
        stop += node.size  # the first shards have a byte more, so this one may end in a later block
        return [i for i, (a, b) in enumerate(pairwise(edges)) if a < stop and b > start]

    def blocks(self, rank: int) -> list[int]:
        """Return the blocks that the factors of each batch take; matrices share no block."""
        return [count * _blocks(length) for count, length in self.joined_shapes(rank)]

    def joined(self, values: Tensor, rank: int) -> list[Tensor]:
        """Return each batch's factors as a view of those blocks, shape ``(..., count, BLOCK)``."""
        counts = self.blocks(rank)
        by_batch = values[..., : sum(counts), :].split_with_sizes(counts, -2)
        pairs = zip(by_batch, self.joined_shapes(rank), strict=True)
        return [each.view(*each.shape[:-2], count, -1)[..., :n] for each, (count, n) in pairs]

    def _groups(self, blocks: Iterable[int]) -> int:
        return math.ceil(sum(blocks) / self.group)


def _matrices_in(x: Buckets, i: int) -> Iterator[Matrix]:
    """Yield the matrices of one tensor that are worth factors."""
    shape = in_memory_order(x.tensors[i], x.batch).shape[len(x.batch) :]
    for matrix in _MARKED.get(x.owners[i]) or [Matrix(0, *sides_of(shape))]:
        if min(matrix.height, matrix.width) >= MIN_SIDE:
            yield matrix


def _blocks(values: int) -> int:
    return math.ceil(values / BLOCK)
