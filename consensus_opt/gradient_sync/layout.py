"""Says which rank of a node sends which values of a bucket, and which node averages them.

Values are quantized in *blocks* of ``BLOCK`` values, and each block is one *row* of a message.

Each gradient is sharded separately. So its residual stays with the same rank when the buckets
change, as DDP's do after the first step, and the result does not depend on the buckets.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.columns import BLOCK, Run, has_column_scales
from consensus_opt.compression.gradients.self_check import codec_for
from consensus_opt.gradient_sync.partition import MIN_ROWS, Partition, grid_for

BUCKET_VALUES = 25 << 18
"""The most values in a bucket of several gradients. As under DDP, they take 25 MB in fp32."""
_ONE_ROW = 4096
"""A vector or narrow matrix up to this size counts as one row, which costs at most 2 kB more."""
_KERNEL_SIDE = 32
_FAN_IN = 1 << 16
"""Usual convolutions stay within these sizes, so a larger tensor is taken for a stack of layers."""


class Gradient(NamedTuple):
    """A gradient of ``size`` real values in a bucket, which all ranks know by its ``name``.

    ``columns`` is the length of a matrix's rows as they lie in the bucket. It is 0 if the gradient
    gets no column scales, with which the codec evens out columns of different magnitudes.
    """

    name: str
    size: int
    columns: int = 0

    @classmethod
    def of(cls, name: str, like: Tensor, held: int | None = None) -> Gradient:
        """Describe a gradient that lies in its bucket with the shape and strides of ``like``.

        In a narrow matrix one block spans many rows, whose magnitudes may differ as much as those
        of columns. So a small one is treated as a single row. That gives each value a scale of its
        own, and doubles the bytes. In a stack of a few layers, such as experts, the rows are those
        of the layers. If the bucket has only a flat shard, ``held`` is its number of values.
        """
        reals = 2 if like.is_complex() else 1
        size = like.numel()
        held = size if held is None else held
        axes = sorted((like.stride(dim), n) for dim, n in enumerate(like.shape) if n > 1)
        row = [n for _, n in axes[:-1]]  # without the axis that has the largest stride
        if _is_stack(like.shape):
            while len(row) > 1 and held < MIN_ROWS * math.prod(row):
                row.pop()
        columns = math.prod(row) if row and size else 0
        is_row = like.dim() > 1 and like.shape[-1] == size
        if is_row or (columns < BLOCK // 2 and size <= _ONE_ROW):
            columns = size
        return cls(name, reals * held, reals * columns)


class Place(NamedTuple):
    """The size of the job, and the position of this rank in it.

    Attributes:
        workers: The number of nodes.
        worker: The index of this node; None if the process simulates all workers.
        ranks: The number of ranks in a node.
        rank: The index of this rank in its node.
    """

    workers: int
    worker: int | None
    ranks: int
    rank: int


@dataclass(eq=False)
class Layout:
    """How a bucket is divided between the ranks and the nodes.

    Each rank of a node sends one *shard* of the bucket. With more than two nodes, a shard is cut
    into one *slice* for each node, which averages that slice as its *owner*. A *run* is the part of
    one gradient that lies in one slice.

    Attributes:
        codecs: A codec for the shard of each rank of a node.
        codec: The codec for this rank's shard.
        of_slice: The codec for the slice of that shard which this node averages.
        rows: The number of blocks in each run of this rank's shard, by owner.
        slices: The number of rows in this rank's message to each owner.
    """

    gradients: tuple[Gradient, ...]
    bits: int
    place: Place
    device: torch.device

    def __post_init__(self) -> None:
        bits, place, device = self.bits, self.place, self.device
        owners = place.workers if place.workers > 2 and place.worker is not None else 1
        column_scales = has_column_scales(bits)
        self.partitions = list(_partitions(self.gradients, place.ranks, owners, column_scales))
        self.residual_names = [partition.residual_name for partition in self.partitions]
        # shards[rank][owner] has the runs of that slice, one for each gradient.
        shards = [
            list(zip(*(partition.runs(rank) for partition in self.partitions), strict=True))
            for rank in range(place.ranks)
        ]
        self.codecs = [codec_for(bits, [*chain(*shard)], device, column_scales) for shard in shards]
        self.codec = self.codecs[place.rank]
        own = shards[place.rank]
        self.rows = [[run.blocks for run in runs] for runs in own]
        self.slices = [
            sum(run.blocks + run.sent_header_rows(bits, column_scales) for run in runs)
            for runs in own
        ]
        self.of_slice = self.codec
        if owners > 1:
            self.of_slice = codec_for(bits, own[place.worker or 0], device, column_scales)


def bucket_values(total: int) -> int:
    """Return the most values that a bucket should hold, of a model with ``total`` values.

    The backward pass cannot hide its last bucket, so that holds only a twelfth of the model. Below
    65,536 values, starting a bucket takes longer than sending it.
    """
    return max(total // 12, 1 << 16)


def _is_stack(shape: torch.Size) -> bool:
    """Tell whether a tensor holds the weights of several layers, and not of one convolution."""
    if len(shape) < 3:
        return False
    has_matrices = shape[-1] >= _KERNEL_SIDE and shape[-2] * shape[-1] > _KERNEL_SIDE**2
    return has_matrices or math.prod(shape[1:]) >= _FAN_IN


def _partitions(
    gradients: tuple[Gradient, ...], ranks: int, owners: int, column_scales: bool
) -> Iterator[Partition]:
    """Yield the partition of each gradient; only column scales need a grid."""
    origin = 0
    for name, size, columns in gradients:
        whole = Run(origin, size, min(columns, size), origin, size)
        grid = grid_for(size, columns, ranks * owners) if column_scales else None
        yield Partition(name, whole, ranks, owners, grid)
        origin += size
