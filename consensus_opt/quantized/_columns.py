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
MAX_SHIFT = 15
"""The largest shift that fits into the 4 bits which a message has for it."""
MAX_EXPONENT = 253
KEPT_LEVELS = 4
"""With column scales, a residual is clamped to this many quantization levels.

A column's scale often falls from one step to the next. Its residual then spans several of the new,
finer levels, and a limit of one level would discard most of it.
"""


def ceil_div(count: int, size: int) -> int:
    """Return how many groups of ``size`` it takes to hold ``count`` items."""
    return -(-count // size)


class Header(NamedTuple):
    """The column scales of a message in int32; for several messages, both have a leading axis.

    Attributes:
        shifts: ``BLOCK`` shifts for each header row.
        tops: For each header row, the largest exponent of its gradient; of shape ``(rows, 1)``.
    """

    shifts: Tensor
    tops: Tensor


class _GradientShifts(NamedTuple):
    """The shift of each column of one gradient, and the gradient's largest exponent."""

    of_columns: Tensor
    top: Tensor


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
        return ceil_div(self.length, BLOCK)

    @property
    def width(self) -> int:
        """The number of columns that it touches; value ``i`` has the shift ``i % width``."""
        return min(self.columns, self.length)

    @property
    def header_rows(self) -> int:
        """The number of rows that its shifts take in a message."""
        return ceil_div(self.width, BLOCK)

    def sent_header_rows(self, column_scales: bool) -> int:
        """Return the number of rows that precede its blocks in a message."""
        return self.header_rows if column_scales else 0


def shifts_of(flat: Tensor, runs: Sequence[Run]) -> Header:
    """Return the column scales of these runs, at least one of which must have columns."""
    known: dict[int, _GradientShifts] = {}  # by origin, because a gradient may have several runs
    shifts = []
    tops = []
    for run in (each for each in runs if each.width):
        if run.origin not in known:
            known[run.origin] = _shifts(flat[run.origin : run.origin + run.size], run.columns)
        of_columns, top = known[run.origin]
        shifts.append(repeated(of_columns, run.start - run.origin, run.header_rows * BLOCK))
        tops.append(top.expand(run.header_rows, 1))
    return Header(torch.cat(shifts).view(-1, BLOCK), torch.cat(tops))


def merged(headers: Header) -> Header:
    """Return the header for the mean of several messages; each column has its largest exponent."""
    tops = headers.tops.amax(0)
    exponents = (headers.tops - headers.shifts).amax(0)
    return Header(tops - exponents, tops)


def repeated(values: Tensor, first: int, count: int) -> Tensor:
    """Return ``count`` values from ``first`` on, as if the last dimension went on cyclically."""
    width = values.shape[-1]
    first %= width
    if first + count > width:
        values = values.tile(ceil_div(first + count, width))
    return values[..., first : first + count]


def _shifts(gradient: Tensor, columns: int) -> _GradientShifts:
    whole = len(gradient) - len(gradient) % columns
    rows = gradient[:whole].view(-1, columns)
    rest = gradient[whole:]
    largest = torch.maximum(rows.amax(0), rows.amin(0).neg_())
    if len(rest):
        largest[: len(rest)] = torch.maximum(largest[: len(rest)], rest.abs())
    exponents = (largest.float().view(torch.int32) >> 23 & 0xFF).clamp_(max=MAX_EXPONENT)
    top = exponents.amax()
    return _GradientShifts((top - exponents).clamp_(max=MAX_SHIFT), top)
