"""Column scales: a power of two for each column, so that small values survive beside large ones.

A column of a weight's gradient is as large as its input, and a block spans 64 columns. So each
column is first shifted up to the size of the largest one::

    exponent = min(the 8 exponent bits of max |column| in fp32, 253)    # 253 for inf and NaN too
    top      = the largest exponent of the gradient
    shift    = min(top - exponent, 15)

The shifts follow from the current gradient and are sent in its message. They have no state, so
ranks cannot disagree about them. The limit of 253 keeps each shifted value finite, also in a mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

BLOCK = 64
"""Number of values that share one scale."""
MAX_SHIFT, MAX_EXPONENT = 15, 253
KEPT_LEVELS = 4
"""The largest residual. A column's scale often falls from step to step, and would cut one level."""


class Run(NamedTuple):
    """Consecutive values of one gradient in a flat tensor.

    Attributes:
        start: Where they begin in the flat tensor.
        length: Their number.
        columns: The length of the gradient's rows, at most ``size``; 0 if it has no column scales.
        origin: Where the gradient begins, and with it the first row.
        size: The gradient's number of values; its last row may be incomplete.
    """

    start: int
    length: int
    columns: int = 0
    origin: int = 0
    size: int = 0

    @property
    def blocks(self) -> int:
        """The number of blocks; zeros fill the last one."""
        return -(-self.length // BLOCK)

    @property
    def width(self) -> int:
        """The number of columns that it touches; value ``i`` has the shift ``i % width``."""
        return min(self.columns, self.length)

    @property
    def header_rows(self) -> int:
        """The number of rows that its shifts take in a message."""
        return -(-self.width // BLOCK)


def shifts_of(flat: Tensor, runs: Sequence[Run]) -> tuple[Tensor, Tensor]:
    """Return the shifts and the top of each header row, in int32; some run must have columns."""
    known: dict[int, tuple[Tensor, Tensor]] = {}
    shifts, tops = [], []
    for run in (each for each in runs if each.width):
        if run.origin not in known:
            known[run.origin] = _shifts(flat[run.origin : run.origin + run.size], run.columns)
        of_columns, top = known[run.origin]
        shifts.append(repeated(of_columns, run.start - run.origin, run.header_rows * BLOCK))
        tops.append(top.expand(run.header_rows, 1))
    return torch.cat(shifts).view(-1, BLOCK), torch.cat(tops)


def merged(shifts: Tensor, tops: Tensor) -> tuple[Tensor, Tensor]:
    """Return the shifts and tops for a mean: each column has the largest of its exponents."""
    top = tops.amax(0)
    return top - (tops - shifts).amax(0), top


def repeated(values: Tensor, first: int, count: int) -> Tensor:
    """Return ``count`` values from ``first`` on, as if the last dimension went on cyclically."""
    first %= (width := values.shape[-1])
    if first + count > width:
        values = values.tile(-(-(first + count) // width))
    return values[..., first : first + count]


def _shifts(gradient: Tensor, columns: int) -> tuple[Tensor, Tensor]:
    whole = len(gradient) - len(gradient) % columns
    rows, rest = gradient[:whole].view(-1, columns), gradient[whole:]
    largest = torch.maximum(rows.amax(0), rows.amin(0).neg_())
    if len(rest):
        largest[: len(rest)] = torch.maximum(largest[: len(rest)], rest.abs())
    exponents = (largest.float().view(torch.int32) >> 23 & 0xFF).clamp_(max=MAX_EXPONENT)
    top = exponents.amax()
    return (top - exponents).clamp_(max=MAX_SHIFT), top
