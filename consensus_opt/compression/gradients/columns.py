"""Column scales: a power of two for each column, so that small values survive beside large ones.

A column of a weight's gradient is proportional to the input that it belongs to, and a block spans
64 columns, which share one scale. So each column is first multiplied by ``2^shift``, which brings
it up to the size of the largest column::

    exponent = min(the 8 exponent bits of max |column| in fp32, 253)    # 253 for inf and NaN too
    top      = the largest exponent of the gradient
    shift    = min(top - exponent, 15)

The shifts follow from the current gradient and are sent in its message. They have no state, so
ranks cannot disagree about them. The limit of 253 keeps each shifted value finite, also in a mean.

The shifts add at most about 6 % to the bytes, because a rank sends at least 16 rows of the same
columns. Small vectors, and matrices or shards with fewer rows, take up to twice the bytes: LoRA
needs 4.65 bits at rank 8, and 4.9 at rank 4. A stack of fewer than 16 experts counts as one matrix.
"""

from typing import Any, NamedTuple

from numpy.typing import NDArray
from torch import Tensor

BLOCK = 64
"""Number of values that share one scale."""
SHIFT_BITS = 4
MAX_SHIFT = (1 << SHIFT_BITS) - 1
MAX_EXPONENT = 253
KEPT_LEVELS = 4
"""With column scales, a residual is clamped to this many quantization levels.

A column's scale often falls from one step to the next. Its residual then spans several of the new,
finer levels, and a limit of one level would discard most of it.
"""


def has_column_scales(bits: int) -> bool:
    """Tell whether codes of this many bits can have column scales; 8 bits need none."""
    return bits <= SHIFT_BITS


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


class Run(NamedTuple):
    """Values of one gradient in a flat tensor: contiguous ones, or a strip of some of its rows.

    Attributes:
        start: Where the values begin in the flat tensor.
        length: The number of values in the run.
        columns: The length of the gradient's rows, at most ``size``; 0 if it has no column scales.
        origin: Where the gradient begins, and with it the first row.
        size: The gradient's number of values; its last row may be incomplete.
        gap: The number of values that a strip skips between its rows; 0 for a contiguous run.
            A strip has only whole blocks in each row.
    """

    start: int
    length: int
    columns: int = 0
    origin: int = 0
    size: int = 0
    gap: int = 0

    def position[Offset: (int, NDArray[Any])](self, offset: Offset) -> Offset:
        """Return where the value at this offset in the run lies in the flat tensor."""
        if not self.gap:
            return self.start + offset
        row = offset // (self.columns - self.gap)
        position: Offset = self.start + offset + row * self.gap
        return position

    @property
    def stop(self) -> int:
        """The position after the run's last value."""
        return self.position(self.length - 1) + 1

    @property
    def blocks(self) -> int:
        """The number of blocks; zeros fill the last one."""
        return ceil_div(self.length, BLOCK)

    @property
    def width(self) -> int:
        """The number of columns that the run touches; value ``i`` has the shift ``i % width``."""
        return min(self.columns - self.gap, self.length)

    @property
    def header_rows(self) -> int:
        """The number of rows that the run's shifts fill, with ``BLOCK`` in each."""
        return ceil_div(self.width, BLOCK)

    def sent_header_rows(self, bits: int, column_scales: bool) -> int:
        """Return the number of rows that precede the run's blocks in a message."""
        return self.header_rows * SHIFT_BITS // bits if column_scales else 0


def merged(headers: Header) -> Header:
    """Return the header for the mean of several messages; each column has its largest exponent."""
    tops = headers.tops.amax(0)
    exponents = (headers.tops - headers.shifts).amax(0)
    return Header(tops - exponents, tops)
