"""Half-precision differences ``x_A - x_m``, without error feedback.

A mean that is rounded to half precision loses the small steps of training. So each worker averages
one shard of the rounded values in fp32, and sends each worker its own difference from the mean.
The differences are small and add up to 0: rounding leaves the workers slightly apart, and
hardly moves their mean. The bytes are those of an all-reduce in half precision.
"""

from collections.abc import Iterator

import torch
from torch import Tensor

from consensus_opt.compression.parameters.codecs import HALF, chunks
from consensus_opt.compression.parameters.plain import Compressor, Matrices, post
from consensus_opt.transports.transport import Pending, Transport


class HalfDifferences(Compressor):
    """Takes values that were cast to half precision, and replaces each by ``mean - value``."""

    def __init__(self, kind: str) -> None:
        self.dtype = HALF[kind]

    def difference(
        self, transport: Transport, values: Tensor, matrices: Matrices, out: Tensor
    ) -> Iterator[Pending]:
        if matrices is None:
            yield from _all_to_all(transport, values)
            return
        with transport.scratch(values.new_empty((), dtype=torch.float32).expand_as(values)) as mean:
            yield from self.average(transport, values, matrices, mean)
            out.copy_(mean.sub_(values).nan_to_num_(0.0, 0.0, 0.0))


def _all_to_all(transport: Transport, values: Tensor) -> Iterator[Pending]:
    n, rank = transport.size, transport.rank
    if transport.batch:
        transport.bytes_sent += 2 * (n - 1) * values[0].nbytes
        _subtract_from_mean(values)
        return
    width = -(-len(values) // (8 * n)) * 8  # NCCL is slow without 16-byte alignment
    # Two workers swap all values: the same bytes, in one message each.
    shards = [values if n == 2 else values[m * width : (m + 1) * width] for m in range(n)]
    own, peers = shards[rank], [m for m in range(n) if m != rank]
    with transport.scratch(own.expand(n, -1)) as rows:
        their_shards = [(m, shards[m].view(torch.uint8)) for m in peers if len(shards[m])]
        their_rows = [(m, rows[m].view(torch.uint8)) for m in peers if len(own)]
        yield post(transport, their_shards, their_rows)
        rows[rank] = own
        _subtract_from_mean(rows)
        own.copy_(rows[rank])
        if n > 2:
            yield post(transport, their_rows, their_shards)


def _subtract_from_mean(rows: Tensor) -> None:
    for at, _ in chunks(rows, "fp16"):
        wide = rows[:, at].float()
        rows[:, at] = torch.sub(wide.mean(0), wide, out=wide).nan_to_num_(0.0, 0.0, 0.0)
