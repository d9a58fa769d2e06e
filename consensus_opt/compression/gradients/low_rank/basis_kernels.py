"""Triton kernels whose results are bitwise those of ``bases.py``; ``fused.py`` launches them.

The ``table`` has ``FIELDS`` numbers for each of the ``count`` sides that have vectors. A program
takes ``PLACES`` places of one side, and goes through the side's own vectors, ``BLOCK`` at a time.
What belongs to a whole vector has room for ``most`` vectors of each side. Programs combine it with
atomic maxima and with sums of integers, so their order does not matter.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import triton
import triton.language as tl

from consensus_opt.compression.gradients.kernels import ROUNDER
from consensus_opt.compression.gradients.low_rank import bases
from consensus_opt.compression.gradients.low_rank.kernels import CHUNK, kernel, multiple, padded
from consensus_opt.compression.parameters import factors as _factors
from consensus_opt.compression.parameters.kernels import entry_of

# An entry of the table has the number of a side's first tile, and then these fields.
START = tl.constexpr(1)
SIZE = tl.constexpr(2)
OWN_RANK = tl.constexpr(3)
FIELDS = tl.constexpr(4)

DEPENDENT = tl.constexpr(bases.DEPENDENT)
LEVELS = tl.constexpr(_factors.LEVELS)
SCALE_FLOOR = tl.constexpr(bases.SCALE_FLOOR)
SCALE_RATE = tl.constexpr(bases.SCALE_RATE)
SENT_SHARE = tl.constexpr(bases.SENT_SHARE)
TINY = tl.constexpr(bases.TINY)


@triton.jit
def _tile(table, count, PLACES: tl.constexpr):
    """Return this program's side, that side's size and rank, its places, and which exist."""
    entry = entry_of(table, count, tl.program_id(0), FIELDS)
    side = (entry.to(tl.int64) - table.to(tl.int64)) // (8 * FIELDS)
    size = tl.load(entry + SIZE)
    lines = (tl.program_id(0) - tl.load(entry)) * PLACES + tl.arange(0, PLACES)
    places = multiple(entry + START, CHUNK) + lines
    return side, size, tl.load(entry + OWN_RANK).to(tl.int32), places, lines < padded(size)


@triton.jit
def _block(begin, rank, places, exist, length, BLOCK: tl.constexpr):
    """Return the numbers of a block's vectors, the positions of its entries, and which exist."""
    numbers = begin + tl.arange(0, BLOCK)
    positions = numbers[:, None].to(tl.int64) * length + places[None, :]
    return numbers, positions, (numbers < rank)[:, None] & exist[None, :]


@triton.jit
def _finite(values):
    return tl.where(tl.abs(values) < float("inf"), values, 0.0)


@triton.jit
def _round(values):
    return (values + ROUNDER) - ROUNDER


@triton.jit
def _note_largest(largest, values, exist):
    """Raise the largest magnitudes of some vectors, whose bits have the order of integers."""
    bits = tl.max(tl.abs(values), 1).to(tl.int32, bitcast=True)
    tl.atomic_max(largest, bits, exist, sem="relaxed")


@kernel
def find_largest(
    table, count, factors, largest, most, length, BLOCK: tl.constexpr, PLACES: tl.constexpr
):
    """Find the largest finite magnitude of each factor."""
    side, _, rank, places, exist = _tile(table, count, PLACES)
    for begin in range(0, rank, BLOCK):
        numbers, positions, is_held = _block(begin, rank, places, exist, length, BLOCK)
        values = _finite(tl.load(factors + positions, is_held, 0.0))
        _note_largest(largest + side * most + numbers, values, numbers < rank)


@kernel
def round_vectors(
    table,
    count,
    values,
    largest,
    levels,
    integers,
    lengths,
    most,
    length,
    BLOCK: tl.constexpr,
    PLACES: tl.constexpr,
):
    """Round each vector to integers of up to ``levels``, and add up their squares."""
    side, _, rank, places, exist = _tile(table, count, PLACES)
    for begin in range(0, rank, BLOCK):
        numbers, positions, is_held = _block(begin, rank, places, exist, length, BLOCK)
        bits = tl.load(largest + side * most + numbers, numbers < rank, 0)
        divisors = tl.maximum(bits.to(tl.float32, bitcast=True), TINY)[:, None]
        finite = _finite(tl.load(values + positions, is_held, 0.0))
        rounded = _round(tl.div_rn(finite, divisors) * levels)
        tl.store(integers + positions, rounded.to(tl.float16), is_held)
        squares = tl.sum(rounded * rounded, 1).to(tl.int64)
        tl.atomic_add(lengths + side * most + numbers, squares, numbers < rank, sem="relaxed")


@kernel
def find_grams(
    table,
    count,
    integers,
    scales,
    grams,
    latest,
    totals,
    most,
    length,
    BLOCK: tl.constexpr,
    PLACES: tl.constexpr,
):
    """Add up the vectors' inner products with earlier ones, and the squares at each place."""
    side, _, rank, places, exist = _tile(table, count, PLACES)
    squares = tl.zeros((PLACES,), tl.float32)
    for begin in range(0, rank, BLOCK):
        numbers, positions, is_held = _block(begin, rank, places, exist, length, BLOCK)
        own = tl.load(integers + positions, is_held, 0.0)
        squares += tl.sum(own.to(tl.float32) * own.to(tl.float32), 0)
        for earlier in range(0, begin + 1, BLOCK):
            others, other_positions, is_other = _block(earlier, rank, places, exist, length, BLOCK)
            products = tl.dot(own, tl.trans(tl.load(integers + other_positions, is_other, 0.0)))
            pointers = grams + (side * most + numbers[:, None]) * most + others[None, :]
            is_pair = (numbers[:, None] < rank) & (others[None, :] <= numbers[:, None])
            tl.atomic_add(pointers, products.to(tl.int32), is_pair, sem="relaxed")
    scale = tl.load(scales + places, exist, 1.0)
    squares *= scale * scale
    tl.store(latest + places, squares, exist)
    whole = squares.to(tl.int64)
    total = tl.sum(whole + (whole.to(tl.float32) < squares).to(tl.int64))
    tl.atomic_add(totals + side, total, sem="relaxed")


@triton.jit
def _digit(weight):
    """Do what ``to_integers`` does."""
    units = tl.maximum(tl.max(tl.abs(weight), 1)[:, None] * (1 / LEVELS), TINY)
    return _round(tl.div_rn(weight, units)), units


@kernel
def eliminate(table, count, grams, digits, units, most, RANK: tl.constexpr):
    """Do what ``bases.eliminate`` does for one side, and write the result in two digits.

    ``RANK`` is a power of two that no rank exceeds.
    """
    side = tl.program_id(0).to(tl.int64)
    rank = tl.load(table + side * FIELDS + OWN_RANK).to(tl.int32)
    rows, columns = tl.arange(0, RANK)[:, None], tl.arange(0, RANK)[None, :]
    is_held = (rows < rank) & (columns < rank)
    lower = tl.maximum(rows, columns) * most + tl.minimum(rows, columns)
    gram = tl.load(grams + side * most * most + lower, is_held, 0).to(tl.float32)
    weight = tl.where(rows == columns, 1.0, 0.0)
    least = tl.sum(tl.where(rows == columns, gram, 0.0), 1)[:, None] * DEPENDENT
    for k in range(rank):
        column = tl.sum(tl.where(columns == k, gram, 0.0), 1)[:, None]
        pivot = tl.sum(tl.where(rows == k, column, 0.0))
        is_independent = pivot > tl.sum(tl.where(rows == k, least, 0.0))
        counts = tl.where(is_independent, 1.0, 0.0)
        ratios = tl.div_rn(column, tl.where(is_independent, pivot, 1.0))
        ratios = tl.where(rows > k, ratios * counts, 0.0)
        gram -= ratios * tl.sum(tl.where(rows == k, gram, 0.0), 0)[None, :]
        weight -= ratios * tl.sum(tl.where(rows == k, weight, 0.0), 0)[None, :]
        weight = tl.where(rows == k, weight * counts, weight)
    for digit in tl.static_range(2):
        integers, unit = _digit(weight)
        at = (2 * side + digit) * most + rows
        tl.store(digits + at * most + columns, integers.to(tl.float16), is_held)
        tl.store(units + at, unit, rows < rank)
        weight -= integers * unit


@kernel
def combine(
    table,
    count,
    integers,
    digits,
    units,
    combined,
    largest,
    most,
    length,
    BLOCK: tl.constexpr,
    PLACES: tl.constexpr,
):
    """Make the vectors orthogonal, and find their largest magnitudes."""
    side, _, rank, places, exist = _tile(table, count, PLACES)
    for begin in range(0, rank, BLOCK):
        numbers, positions, is_held = _block(begin, rank, places, exist, length, BLOCK)
        rows = 2 * side * most + numbers[:, None]
        has_row = numbers[:, None] < rank
        high = tl.zeros((BLOCK, PLACES), tl.float32)
        low = tl.zeros((BLOCK, PLACES), tl.float32)
        for earlier in range(0, begin + 1, BLOCK):
            others, other_positions, is_other = _block(earlier, rank, places, exist, length, BLOCK)
            terms = tl.load(integers + other_positions, is_other, 0.0)
            pointers = digits + rows * most + others[None, :]
            is_pair = has_row & (others[None, :] < rank)
            high = tl.dot(tl.load(pointers, is_pair, 0.0), terms, high)
            low = tl.dot(tl.load(pointers + most * most, is_pair, 0.0), terms, low)
        values = high * tl.load(units + rows, has_row, 0.0)
        values += low * tl.load(units + rows + most, has_row, 0.0)
        tl.store(combined + positions, values, is_held)
        _note_largest(largest + side * most + numbers, values, numbers < rank)


@kernel
def write_bases(
    table,
    count,
    integers,
    lengths,
    signs,
    latest,
    totals,
    earlier_squares,
    squares,
    scales,
    vectors,
    projectors,
    most,
    length,
    BLOCK: tl.constexpr,
    PLACES: tl.constexpr,
):
    """Let the scales follow the latest squares, and write the vectors and the projectors."""
    side, size, rank, places, exist = _tile(table, count, PLACES)
    mean = tl.div_rn(tl.load(totals + side).to(tl.float32), size.to(tl.float32))
    square = tl.load(earlier_squares + places, exist, 1.0)
    relative = tl.where(mean > 0, tl.div_rn(tl.load(latest + places, exist, 0.0), mean), square)
    square = square * (1 - SCALE_RATE) + relative * SCALE_RATE
    exponents = (((square + SCALE_FLOOR).to(tl.int32, bitcast=True) >> 23) + 128) >> 1
    scale = (exponents << 23).to(tl.float32, bitcast=True)
    inverse = ((254 - exponents) << 23).to(tl.float32, bitcast=True)
    tl.store(squares + places, square, exist)
    tl.store(scales + places, scale, exist)
    for begin in range(0, rank, BLOCK):
        numbers, positions, is_held = _block(begin, rank, places, exist, length, BLOCK)
        basis = tl.load(integers + positions, is_held, 0.0).to(tl.float32)
        sums = tl.load(lengths + side * most + numbers, numbers < rank, 1).to(tl.float32)[:, None]
        probes = tl.load(signs + numbers[:, None] + places[None, :], is_held & (sums == 0), 0.0)
        projector = tl.where(sums > 0, tl.div_rn(basis * SENT_SHARE, sums), probes)
        tl.store(vectors + positions, basis * scale[None, :], is_held)
        tl.store(projectors + positions, projector * inverse[None, :], is_held)
