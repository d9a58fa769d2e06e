"""Triton kernels for ``products.py`` and for ``bases.eliminate``; ``fused.py`` launches them.

The ``table`` has ``FIELDS`` numbers in int64 for each of the ``count`` matrices. Vectors and
factors have the shape ``(rank, length)``. ``RANK`` is a power of two that no rank exceeds.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import triton
import triton.language as tl

from consensus_opt.compression.gradients.kernels import ROUNDER, unspecialized
from consensus_opt.compression.gradients.low_rank import bases, products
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

DEPENDENT = tl.constexpr(bases.DEPENDENT)
MIN_UNIT = tl.constexpr(products.MIN_UNIT)
EXPONENT_BITS = tl.constexpr(products.EXPONENT_BITS)


@triton.jit
def _load(values, kind, positions, is_held):
    """Return values of the dtype ``kind`` in fp32; ``values`` points to int16."""
    if kind == FP32:
        found = tl.load(values.to(tl.pointer_type(tl.float32)) + positions, is_held, 0.0)
    else:
        half = tl.load(values + positions, is_held, 0)
        found = widened(kind, 0.0, half)
    return found


@triton.jit
def _store(values, kind, positions, full, is_held):
    if kind == FP32:
        tl.store(values.to(tl.pointer_type(tl.float32)) + positions, full, is_held)
    else:
        tl.store(values + positions, narrowed(kind, full), is_held)


@triton.jit
def _vectors(vectors, length, rank, places, exist, RANK: tl.constexpr):
    """Return the entries of a matrix's vectors at these places, as ``(RANK, places)``."""
    numbers = tl.arange(0, RANK)[:, None]
    pointers = vectors + numbers.to(tl.int64) * length + places[None, :]
    return tl.load(pointers, (numbers < rank) & exist[None, :], 0.0)


@triton.jit
def _tile(table, count, TILE_ROWS: tl.constexpr, TILE_COLUMNS: tl.constexpr):
    """Return the entry of this program's matrix, and the rows and columns of its tile."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    tile = tl.program_id(0) - tl.load(entry)
    in_a_row = (tl.load(entry + WIDTH) + TILE_COLUMNS - 1) // TILE_COLUMNS
    rows = tile // in_a_row * TILE_ROWS + tl.arange(0, TILE_ROWS)
    columns = tile % in_a_row * TILE_COLUMNS + tl.arange(0, TILE_COLUMNS)
    return entry, rows, columns


@triton.jit
def _band(entry, flat, kind, lines, others, OF_COLUMNS: tl.constexpr):
    """Return pointers to a part of a band of the residual, which of them exist, and its values.

    The ``lines`` are columns, or else rows, to which the gradient is added.
    """
    height, width = tl.load(entry + HEIGHT), tl.load(entry + WIDTH)
    if OF_COLUMNS:
        positions = lines[:, None] + others[None, :] * width
        is_held = (lines < width)[:, None] & (others < height)[None, :]
    else:
        positions = lines[:, None] * width + others[None, :]
        is_held = (lines < height)[:, None] & (others < width)[None, :]
    pointers = tl.load(entry + RESIDUAL).to(tl.pointer_type(tl.float32)) + positions
    values = tl.load(pointers, is_held, 0.0)
    if not OF_COLUMNS:
        values += _load(flat, kind, tl.load(entry + START) + positions, is_held)
    return pointers, is_held, values


@unspecialized
def take(
    table,
    count,
    flat,
    kind,
    projectors,
    vectors,
    scales,
    factors,
    length,
    OF_COLUMNS: tl.constexpr,
    RANK: tl.constexpr,
    BAND: tl.constexpr,
    STRIDE: tl.constexpr,
):
    """Move the factor of ``BAND`` rows, or columns, out of a residual, in two sweeps along them."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    rank = tl.load(entry + OWN_RANK)
    lines = (tl.program_id(0) - tl.load(entry)) * BAND + tl.arange(0, BAND)
    size = tl.load(entry + HEIGHT + OF_COLUMNS)
    first = tl.load(entry + FIRST_ROW + OF_COLUMNS)
    other_size = tl.load(entry + WIDTH - OF_COLUMNS)
    other_first = tl.load(entry + FIRST_COLUMN - OF_COLUMNS)

    factor = tl.zeros((BAND, RANK), tl.float32)
    begin = other_size * 0
    while begin < other_size:
        others = begin + tl.arange(0, STRIDE)
        _, _, values = _band(entry, flat, kind, lines, others, OF_COLUMNS)
        onto = _vectors(projectors, length, rank, other_first + others, others < other_size, RANK)
        factor += tl.dot(values, tl.trans(onto))
        begin += STRIDE

    begin = other_size * 0
    while begin < other_size:
        others = begin + tl.arange(0, STRIDE)
        pointers, is_held, values = _band(entry, flat, kind, lines, others, OF_COLUMNS)
        basis = _vectors(vectors, length, rank, other_first + others, others < other_size, RANK)
        tl.store(pointers, values - tl.dot(factor, basis), is_held)
        begin += STRIDE

    numbers = tl.arange(0, RANK)[None, :]
    scaled = factor / tl.load(scales + first + lines, lines < size, 1.0)[:, None]
    outputs = factors + numbers.to(tl.int64) * length + (first + lines)[:, None]
    tl.store(outputs, scaled, (numbers < rank) & (lines < size)[:, None])


@triton.jit
def _in_eight_bits(factor):
    """Return a factor as integers, and the unit of each of its rows or columns."""
    exponents = tl.max(factor.to(tl.int32, bitcast=True) & EXPONENT_BITS, 0)
    units = tl.maximum(exponents.to(tl.float32, bitcast=True) * (1 / 128), MIN_UNIT)
    return (tl.div_rn(factor, units[None, :]) + ROUNDER) - ROUNDER, units


@unspecialized
def expand(
    table,
    count,
    flat,
    kind,
    vectors,
    scales,
    factors,
    length,
    RANK: tl.constexpr,
    TILE_ROWS: tl.constexpr,
    TILE_COLUMNS: tl.constexpr,
):
    """Write a tile of the mean gradient. The products are exact in TF32, and so are their sums."""
    entry, rows, columns = _tile(table, count, TILE_ROWS, TILE_COLUMNS)
    rank, width = tl.load(entry + OWN_RANK), tl.load(entry + WIDTH)
    has_row, has_column = rows < tl.load(entry + HEIGHT), columns < width
    row_places = tl.load(entry + FIRST_ROW) + rows
    column_places = tl.load(entry + FIRST_COLUMN) + columns

    of_rows, row_units = _in_eight_bits(_vectors(factors, length, rank, row_places, has_row, RANK))
    row_units *= tl.load(scales + row_places, has_row, 1.0)
    basis = _vectors(vectors, length, rank, column_places, has_column, RANK)
    first = tl.dot(tl.trans(of_rows), basis) * row_units[:, None]

    factor = _vectors(factors, length, rank, column_places, has_column, RANK)
    of_columns, column_units = _in_eight_bits(factor)
    column_units *= tl.load(scales + column_places, has_column, 1.0)
    other_basis = _vectors(vectors, length, rank, row_places, has_row, RANK)
    second = tl.dot(tl.trans(other_basis), of_columns) * column_units[None, :]

    positions = tl.load(entry + START) + rows[:, None] * width + columns[None, :]
    _store(flat, kind, positions, first + second, has_row[:, None] & has_column[None, :])


@unspecialized
def look_ahead(
    table, count, kind, kept, reach, smoothing, TILE_ROWS: tl.constexpr, TILE_COLUMNS: tl.constexpr
):
    """Shrink a tile of a residual, and let its offset, of the dtype ``kind``, follow it."""
    entry, rows, columns = _tile(table, count, TILE_ROWS, TILE_COLUMNS)
    width, first_row = tl.load(entry + WIDTH), tl.load(entry + FIRST_ROW)
    has_row, has_column = rows < tl.load(entry + HEIGHT), columns < width
    positions = rows[:, None] * width + columns[None, :]
    is_held = has_row[:, None] & has_column[None, :]

    pointers = tl.load(entry + RESIDUAL).to(tl.pointer_type(tl.float32)) + positions
    before = tl.load(pointers, is_held, 0.0)
    residual = before * tl.load(kept + first_row)
    residual = tl.where(tl.abs(residual) < float("inf"), residual, 0.0)
    tl.store(pointers, residual, is_held & (residual != before))

    of_rows = tl.load(reach + first_row + rows, has_row, 0.0) * (1 - smoothing)
    of_columns = tl.load(reach + tl.load(entry + FIRST_COLUMN) + columns, has_column, 0.0)
    offsets = tl.load(entry + OFFSET).to(tl.pointer_type(tl.int16))
    offset = _load(offsets, kind, positions, is_held) * smoothing
    offset += residual * of_rows[:, None] * of_columns[None, :]
    _store(offsets, kind, positions, offset, is_held)


@unspecialized
def eliminate(grams, weights, rank, RANK: tl.constexpr):
    """Do what ``bases.eliminate`` does for one side, with the same roundings."""
    rows, columns = tl.arange(0, RANK)[:, None], tl.arange(0, RANK)[None, :]
    positions = (tl.program_id(0) * rank + rows) * rank + columns
    is_held = (rows < rank) & (columns < rank)
    gram = tl.load(grams + positions, is_held, 0.0)
    weight = tl.where(rows == columns, 1.0, 0.0)
    least = tl.sum(tl.where(rows == columns, gram, 0.0), 1)[:, None] * DEPENDENT
    k = rank * 0
    while k < rank:
        column = tl.sum(tl.where(columns == k, gram, 0.0), 1)[:, None]
        pivot = tl.sum(tl.where(rows == k, column, 0.0))
        is_independent = pivot > tl.sum(tl.where(rows == k, least, 0.0))
        counts = tl.where(is_independent, 1.0, 0.0)
        ratios = tl.div_rn(column, tl.where(is_independent, pivot, 1.0))
        ratios = tl.where(rows > k, ratios * counts, 0.0)
        gram -= ratios * tl.sum(tl.where(rows == k, gram, 0.0), 0)[None, :]
        weight -= ratios * tl.sum(tl.where(rows == k, weight, 0.0), 0)[None, :]
        weight = tl.where(rows == k, weight * counts, weight)
        k += 1
    tl.store(weights + positions, weight, is_held)
