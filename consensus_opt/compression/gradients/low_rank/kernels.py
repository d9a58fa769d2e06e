"""Triton kernels for ``products.py`` and ``shifts.py``; ``fused.py`` launches them.

A ``table`` has some numbers in int64 for each of the ``count`` matrices. Vectors and factors have
the shape ``(rank, length)``. ``KIND`` is the dtype of the values to which an int16 pointer points.
All widths and starts are multiples of ``ALIGN``, so that a thread may load so many values at once.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import triton
import triton.language as tl

from consensus_opt.compression.gradients.kernels import ROUNDER
from consensus_opt.compression.gradients.low_rank import products, sides
from consensus_opt.compression.parameters.kernels import FP32, entry_of, narrowed, widened

# An entry of the table has the number of a matrix's first tile, and then the fields of an _Entry.
RESIDUAL = tl.constexpr(1)
OFFSET = tl.constexpr(2)
START = tl.constexpr(3)
OWN_RANK = tl.constexpr(4)
HEIGHT = tl.constexpr(5)
WIDTH = tl.constexpr(6)
FIRST_ROW = tl.constexpr(7)
FIRST_COLUMN = tl.constexpr(8)
FIELDS = tl.constexpr(9)

CHUNK = tl.constexpr(sides.CHUNK)
MIN_UNIT = tl.constexpr(products.MIN_UNIT)
EXPONENT_BITS = tl.constexpr(products.EXPONENT_BITS)


def kernel(function):
    """Make a kernel that is not compiled anew for another number of matrices, or another rank."""
    return triton.jit(function, do_not_specialize=["count", "most", "turn"])


@triton.jit
def multiple(field, OF: tl.constexpr):
    """Load a number in a way that tells the compiler of a divisor."""
    return tl.load(field) // OF * OF


@triton.jit
def padded(size):
    """Return the places that a side of this size takes."""
    return (size + (CHUNK - 1)) // CHUNK * CHUNK


@triton.jit
def _load(values, start, positions, is_held, KIND: tl.constexpr):
    """Return values in fp32."""
    if KIND == FP32:
        found = tl.load(values.to(tl.pointer_type(tl.float32)) + start + positions, is_held, 0.0)
    else:
        found = widened(KIND, 0.0, tl.load(values + start + positions, is_held, 0))
    return found


@triton.jit
def _store(values, start, positions, full, is_held, KIND: tl.constexpr):
    if KIND == FP32:
        tl.store(values.to(tl.pointer_type(tl.float32)) + start + positions, full, is_held)
    else:
        tl.store(values + start + positions, narrowed(KIND, full), is_held)


@triton.jit
def _vectors(vectors, length, numbers, rank, places, exist):
    """Return the entries of some of a matrix's vectors at these places, with a row for each."""
    pointers = vectors + numbers[:, None].to(tl.int64) * length + places[None, :]
    return tl.load(pointers, (numbers < rank)[:, None] & exist[None, :], 0.0)


@triton.jit
def _shape(entry, ALIGN: tl.constexpr):
    return tl.load(entry + HEIGHT).to(tl.int32), multiple(entry + WIDTH, ALIGN).to(tl.int32)


@triton.jit
def _part(top, left, height, width, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    """Return a part's first position in its matrix, its positions from there, and which exist."""
    rows, columns = tl.arange(0, ROWS)[:, None], tl.arange(0, COLUMNS)[None, :]
    is_held = (rows < height - top) & (columns < width - left)
    return tl.cast(top, tl.int64) * width + left, rows * width + columns, is_held


@triton.jit
def _corner(entry, width, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    """Return the first row and the first column of this program's tile."""
    tile = (tl.program_id(0) - tl.load(entry)).to(tl.int32)
    in_a_row = (width + (COLUMNS - 1)) // COLUMNS
    return tile // in_a_row * ROWS, tile % in_a_row * COLUMNS


@triton.jit
def _pointer(field, DTYPE: tl.constexpr, BYTES: tl.constexpr = 16):
    """Load an address that is a multiple of so many bytes."""
    return tl.multiple_of(tl.load(field).to(tl.pointer_type(DTYPE)), BYTES)


@kernel
def take_rows(
    table,
    count,
    flat,
    projectors,
    vectors,
    scales,
    factors,
    length,
    KIND: tl.constexpr,
    ALIGN: tl.constexpr,
    RANK: tl.constexpr,
    BAND: tl.constexpr,
    STRIDE: tl.constexpr,
):
    """Add the gradient to ``BAND`` rows of a residual, and move their factor out of them.

    That takes two sweeps along the rows. ``RANK`` is a power of two that no rank exceeds.
    """
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    height, width = _shape(entry, ALIGN)
    top = (tl.program_id(0) - tl.load(entry)).to(tl.int32) * BAND
    residual, start = _pointer(entry + RESIDUAL, tl.float32), multiple(entry + START, ALIGN)
    rank, numbers = tl.load(entry + OWN_RANK), tl.arange(0, RANK)
    first = multiple(entry + FIRST_COLUMN, CHUNK)

    factor = tl.zeros((BAND, RANK), tl.float32)
    for step in range((width + (STRIDE - 1)) // STRIDE):
        columns = step * STRIDE + tl.arange(0, STRIDE)
        corner, positions, is_held = _part(top, step * STRIDE, height, width, BAND, STRIDE)
        values = tl.load(residual + corner + positions, is_held, 0.0)
        values += _load(flat, start + corner, positions, is_held, KIND)
        onto = _vectors(projectors + first, length, numbers, rank, columns, columns < padded(width))
        factor = tl.dot(values, tl.trans(onto), factor)

    for step in range((width + (STRIDE - 1)) // STRIDE):
        columns = step * STRIDE + tl.arange(0, STRIDE)
        corner, positions, is_held = _part(top, step * STRIDE, height, width, BAND, STRIDE)
        values = tl.load(residual + corner + positions, is_held, 0.0)
        values += _load(flat, start + corner, positions, is_held, KIND)
        basis = _vectors(vectors + first, length, numbers, rank, columns, columns < padded(width))
        tl.store(residual + corner + positions, values - tl.dot(factor, basis), is_held)

    first = multiple(entry + FIRST_ROW, CHUNK)
    _store_factor(factors + first, scales + first, length, rank, top, height, tl.trans(factor))


@kernel
def take_columns(
    table,
    count,
    projectors,
    vectors,
    scales,
    factors,
    length,
    ALIGN: tl.constexpr,
    RANK: tl.constexpr,
    BAND: tl.constexpr,
    STRIDE: tl.constexpr,
):
    """Move the factor of ``BAND`` columns out of a residual, in two sweeps along them."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    height, width = _shape(entry, ALIGN)
    left = (tl.program_id(0) - tl.load(entry)).to(tl.int32) * BAND
    residual = _pointer(entry + RESIDUAL, tl.float32)
    rank, numbers = tl.load(entry + OWN_RANK), tl.arange(0, RANK)
    first = multiple(entry + FIRST_ROW, CHUNK)

    factor = tl.zeros((RANK, BAND), tl.float32)
    for step in range((height + (STRIDE - 1)) // STRIDE):
        rows = step * STRIDE + tl.arange(0, STRIDE)
        corner, positions, is_held = _part(step * STRIDE, left, height, width, STRIDE, BAND)
        onto = _vectors(projectors + first, length, numbers, rank, rows, rows < padded(height))
        factor = tl.dot(onto, tl.load(residual + corner + positions, is_held, 0.0), factor)

    for step in range((height + (STRIDE - 1)) // STRIDE):
        rows = step * STRIDE + tl.arange(0, STRIDE)
        corner, positions, is_held = _part(step * STRIDE, left, height, width, STRIDE, BAND)
        values = tl.load(residual + corner + positions, is_held, 0.0)
        basis = _vectors(vectors + first, length, numbers, rank, rows, rows < padded(height))
        tl.store(residual + corner + positions, values - tl.dot(tl.trans(basis), factor), is_held)

    first = multiple(entry + FIRST_COLUMN, CHUNK)
    _store_factor(factors + first, scales + first, length, rank, left, width, factor)


@triton.jit
def _store_factor(factors, scales, length, rank, begin, size, factor):
    numbers = tl.arange(0, factor.shape[0])[:, None]
    lines = begin + tl.arange(0, factor.shape[1])[None, :]
    scaled = factor / tl.load(scales + lines, lines < size, 1.0)
    pointers = factors + numbers.to(tl.int64) * length + lines
    tl.store(pointers, scaled, (numbers < rank) & (lines < size))


@kernel
def round_factors(
    table, count, factors, scales, codes, units, length, BLOCK: tl.constexpr, PLACES: tl.constexpr
):
    """Write some mean factors as integers of eight bits, with a unit for each row or column."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    rank = tl.load(entry + OWN_RANK).to(tl.int32)
    places = multiple(entry + FIRST_ROW, CHUNK) + tl.arange(0, PLACES)
    places += (tl.program_id(0) - tl.load(entry)) * PLACES
    exist = places < padded(tl.load(entry + FIRST_COLUMN) + tl.load(entry + WIDTH))

    exponents = tl.zeros((PLACES,), tl.int32)
    for begin in range(0, rank, BLOCK):
        factor = _vectors(factors, length, begin + tl.arange(0, BLOCK), rank, places, exist)
        exponents = tl.maximum(
            exponents, tl.max(factor.to(tl.int32, bitcast=True) & EXPONENT_BITS, 0)
        )
    unit = tl.maximum(exponents.to(tl.float32, bitcast=True) * (1 / 128), MIN_UNIT)
    tl.store(units + places, unit * tl.load(scales + places, exist, 1.0), exist)

    inverse = tl.div_rn(tl.full((PLACES,), 1.0, tl.float32), unit)  # of a power of two, so exact
    for begin in range(0, rank, BLOCK):
        numbers = begin + tl.arange(0, BLOCK)
        factor = _vectors(factors, length, numbers, rank, places, exist)
        rounded = (factor * inverse[None, :] + ROUNDER) - ROUNDER
        pointers = codes + numbers[:, None].to(tl.int64) * length + places[None, :]
        tl.store(pointers, rounded.to(tl.float16), (numbers < rank)[:, None] & exist[None, :])


@kernel
def expand(
    table,
    count,
    flat,
    integers,
    scales,
    codes,
    units,
    length,
    KIND: tl.constexpr,
    ALIGN: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    """Write a tile of the mean gradient. Its two products are of integers, and so are exact."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    height, width = _shape(entry, ALIGN)
    top, left = _corner(entry, width, ROWS, COLUMNS)
    rank = tl.load(entry + OWN_RANK).to(tl.int32)
    rows, columns = top + tl.arange(0, ROWS), left + tl.arange(0, COLUMNS)
    has_row, has_column = rows < padded(height), columns < padded(width)
    row_places = multiple(entry + FIRST_ROW, CHUNK) + rows
    column_places = multiple(entry + FIRST_COLUMN, CHUNK) + columns

    first = tl.zeros((ROWS, COLUMNS), tl.float32)
    second = tl.zeros((ROWS, COLUMNS), tl.float32)
    for begin in range(0, rank, BLOCK):
        numbers = begin + tl.arange(0, BLOCK)
        of_rows = _vectors(codes, length, numbers, rank, row_places, has_row)
        column_basis = _vectors(integers, length, numbers, rank, column_places, has_column)
        first = tl.dot(tl.trans(of_rows), column_basis, first)
        row_basis = _vectors(integers, length, numbers, rank, row_places, has_row)
        of_columns = _vectors(codes, length, numbers, rank, column_places, has_column)
        second = tl.dot(tl.trans(row_basis), of_columns, second)
    first *= tl.load(scales + column_places, has_column, 1.0)[None, :]
    first *= tl.load(units + row_places, has_row, 1.0)[:, None]
    second *= tl.load(scales + row_places, has_row, 1.0)[:, None]
    second *= tl.load(units + column_places, has_column, 1.0)[None, :]

    corner, positions, is_held = _part(top, left, height, width, ROWS, COLUMNS)
    _store(flat, multiple(entry + START, ALIGN) + corner, positions, first + second, is_held, KIND)


@kernel
def look_ahead(
    table,
    count,
    kept,
    reach,
    smoothing,
    KIND: tl.constexpr,
    ALIGN: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    """Shrink a tile of a residual, and let its offset follow it."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    height, width = _shape(entry, ALIGN)
    top, left = _corner(entry, width, ROWS, COLUMNS)
    corner, positions, is_held = _part(top, left, height, width, ROWS, COLUMNS)
    first_row = tl.load(entry + FIRST_ROW)
    rows, columns = top + tl.arange(0, ROWS), left + tl.arange(0, COLUMNS)

    pointers = _pointer(entry + RESIDUAL, tl.float32) + corner + positions
    offsets = _pointer(entry + OFFSET, tl.int16)
    before = tl.load(pointers, is_held, 0.0)
    offset = _load(offsets, corner, positions, is_held, KIND) * smoothing
    of_rows = tl.load(reach + first_row + rows, rows < height, 0.0) * (1 - smoothing)
    of_columns = tl.load(
        reach + multiple(entry + FIRST_COLUMN, CHUNK) + columns, columns < width, 0.0
    )

    residual = before * tl.load(kept + first_row)
    residual = tl.where(tl.abs(residual) < float("inf"), residual, 0.0)
    offset += residual * of_rows[:, None] * of_columns[None, :]
    _store(offsets, corner, positions, offset, is_held, KIND)
    if tl.max((residual != before).to(tl.int32)) != 0:  # only after a spike or an overflow
        tl.store(pointers, residual, is_held)


@kernel
def shift(
    table,
    count,
    saved,
    last_turn,
    turn,
    RESTORES: tl.constexpr,
    KIND: tl.constexpr,
    ALIGN: tl.constexpr,
    VALUES: tl.constexpr,
):
    """Save some weights and subtract their offsets, or restore them. Saving keeps all their bits.

    This table has five numbers for each matrix: its first tile, the addresses of its weights and of
    its offset (or 0), its start in ``saved``, and its size. Nothing is restored unless
    ``last_turn`` shows that the weights have been saved, which Ctrl-C may have prevented.
    """
    entry = entry_of(table, count, tl.program_id(0), 5)
    BITS: tl.constexpr = tl.int32 if KIND == FP32 else tl.int16
    weights = _pointer(entry + 1, tl.int16, ALIGN * BITS.primitive_bitwidth // 8)
    has_offset = tl.load(entry + 2) != 0
    begin, positions = (tl.program_id(0) - tl.load(entry)) * VALUES, tl.arange(0, VALUES)
    is_held = positions < multiple(entry + 4, ALIGN) - begin
    own = weights.to(tl.pointer_type(BITS)) + begin + positions
    copy = saved.to(tl.pointer_type(BITS)) + multiple(entry + 3, ALIGN) + begin + positions
    if RESTORES:
        if has_offset & (tl.load(last_turn) >= turn):
            tl.store(own, tl.load(copy, is_held), is_held)
    else:
        bits = tl.load(own, is_held)
        if has_offset:
            offset = _load(_pointer(entry + 2, tl.int16), begin, positions, is_held, KIND)
            values = bits.to(tl.float32, bitcast=True) if KIND == FP32 else widened(KIND, 0.0, bits)
            _store(weights, begin, positions, values - offset, is_held, KIND)
        tl.store(copy, bits, is_held)
        if tl.program_id(0) == 0:
            tl.store(last_turn, turn)
