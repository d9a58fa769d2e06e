"""Each worker's way to the mean, ``x_A - x_m``, in half precision and without references.

A mean that is rounded to half precision loses the small steps of training. So each worker averages
one share of the rounded values in fp32, and returns to every other one its own difference. These
are small and add up to 0: rounding keeps workers a little apart, and hardly moves their mean.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from consensus_opt.transports.compression import chunks, post
from consensus_opt.transports.transport import Pending, Transport


def to_differences(way: Transport, values: Tensor) -> Iterator[Pending]:
    """Replace values in half precision by their way to the mean, with an all-reduce's bytes."""
    n = way.size
    if way.batch:
        way.bytes_sent += 2 * (n - 1) * values[0].nbytes
        _subtract_from_mean(values)
        return
    width = -(-len(values) // (8 * n)) * 8  # NCCL is slow unless messages begin at 16 bytes
    # Two workers swap all values: the same bytes, in one message each.
    shares = [values if n == 2 else values[m * width : (m + 1) * width] for m in range(n)]
    own, others = shares[way.rank], [m for m in range(n) if m != way.rank]
    with way.scratch(own.expand(n, -1)) as rows:
        there = [(m, shares[m].view(torch.uint8)) for m in others if len(shares[m])]
        here = [(m, rows[m].view(torch.uint8)) for m in others if len(own)]
        yield post(way, there, here)
        rows[way.rank] = own
        _subtract_from_mean(rows)
        own.copy_(rows[way.rank])
        if n > 2:
            yield post(way, here, there)


def _subtract_from_mean(rows: Tensor) -> None:
    for at, _ in chunks(rows, "fp16"):
        wide = rows[:, at].float()
        rows[:, at] = torch.sub(wide.mean(0), wide, out=wide).nan_to_num_(0.0, 0.0, 0.0)
