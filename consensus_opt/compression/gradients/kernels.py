"""Triton kernels whose results are bitwise those of ``codec.py``; ``fused.py`` launches them.

A program takes a tile of ``ROWS`` consecutive blocks of one run. The ``table`` has ``FIELDS``
numbers for each of the ``runs``. They are int64, and so is every offset that follows from them.
``shifted`` is 1 if the messages have column scales.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import inspect

import triton
import triton.language as tl

from consensus_opt.compression.gradients import codec
from consensus_opt.compression.gradients import columns as _columns
from consensus_opt.compression.parameters.kernels import (
    FP16,
    FP32,
    entry_of,
    from_bf16_bits,
    narrowed,
    widened,
)

BLOCK = tl.constexpr(codec.BLOCK)
MAX_SHIFT = tl.constexpr(_columns.MAX_SHIFT)
MAX_EXPONENT = tl.constexpr(_columns.MAX_EXPONENT)
MIN_STEP = tl.constexpr(codec.MIN_STEP)
KEPT_LEVELS = tl.constexpr(float(_columns.KEPT_LEVELS))
MAX_SCALE_2 = tl.constexpr(codec.MAX_SCALES[2])
MAX_SCALE_4 = tl.constexpr(codec.MAX_SCALES[4])
MAX_SCALE_8 = tl.constexpr(codec.MAX_SCALES[8])

# An entry of the table has the number of a run's first tile, and then the fields of a _RunEntry.
START = tl.constexpr(1)
LENGTH = tl.constexpr(2)
RESIDUAL = tl.constexpr(3)
HEADER = tl.constexpr(4)
CODES = tl.constexpr(5)
COLUMNS = tl.constexpr(6)
COLUMN = tl.constexpr(7)
TOP = tl.constexpr(8)
GAP = tl.constexpr(9)
FIELDS = tl.constexpr(10)

MAX_FP16 = tl.constexpr(65504.0)
ROUNDER = tl.constexpr(1.5 * 2**23)
"""In fp32, a sum with it is rounded to an integer, with ties to even."""


def unspecialized(function):
    """Make a kernel that is specialized only for its upper-case arguments.

    So the self-check compiles all variants. Loading one later could make the host wait for the GPU.
    """
    names = [name for name in inspect.signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=names, do_not_specialize_on_alignment=names)


@triton.jit
def _blocks(entry, ROWS: tl.constexpr):
    """Return the numbers of this tile's blocks in their run, and which exist."""
    blocks = (tl.program_id(0) - tl.load(entry)) * ROWS + tl.arange(0, ROWS)[:, None]
    return blocks, blocks * BLOCK < tl.load(entry + LENGTH)


@triton.jit
def _in_flat(entry, ROWS: tl.constexpr):
    """Return the places of this tile's values in ``flat``, and which of them the run holds."""
    blocks, _ = _blocks(entry, ROWS)
    in_run = blocks * BLOCK + tl.arange(0, BLOCK)[None, :]
    row_blocks = tl.maximum(tl.load(entry + COLUMNS) // BLOCK, 1).to(tl.int32)
    skipped = (blocks.to(tl.int32) // row_blocks).to(tl.int64) * tl.load(entry + GAP)
    return tl.load(entry + START) + skipped + in_run, in_run < tl.load(entry + LENGTH)


@triton.jit
def _columns_of(entry, first, ROWS: tl.constexpr):
    """Return the column of each value in this tile, if the run begins in column ``first``.

    The remainder of each value is taken in int32, which is much faster than int64.
    """
    count = tl.maximum(tl.load(entry + COLUMNS), 1)
    first = (first + (tl.program_id(0) - tl.load(entry)) * (ROWS * BLOCK)) % count
    in_tile = tl.arange(0, ROWS)[:, None] * BLOCK + tl.arange(0, BLOCK)[None, :]
    return (first.to(tl.int32) + in_tile) % count.to(tl.int32)


@triton.jit
def _only_if(condition, mask):
    """Return ``mask & condition`` for a scalar; in Triton 3.9's interpreter ``&`` gives no mask."""
    return tl.where(condition, mask, False)


@triton.jit
def _read(flat, kind, at, held):
    full = tl.load(flat.to(tl.pointer_type(tl.float32)) + at, _only_if(kind == FP32, held), 0.0)
    return widened(kind, full, tl.load(flat + at, _only_if(kind != FP32, held), 0))


@triton.jit
def _power(exponent):
    return ((127 + exponent) << 23).to(tl.float32, bitcast=True)


@triton.jit
def _flushed(values):
    """Replace subnormal numbers by zero, as ``div_rn`` does by itself before Triton 3.5."""
    return tl.where(values.to(tl.int32, bitcast=True) & 0x7F800000 == 0, 0.0, values)


@triton.jit
def _read_shifts(header, column, exists, BITS: tl.constexpr):
    ROW: tl.constexpr = BLOCK * BITS // 16 + 1
    if BITS == 2:
        at = header + column // BLOCK * 2 * ROW + column % BLOCK // 8
        lower = tl.load(at, exists, 0).to(tl.int32) >> (column % 8 * 2) & 3
        upper = tl.load(at + ROW, exists, 0).to(tl.int32) >> (column % 8 * 2) & 3
        shifts = lower | upper << 2
    else:
        at = header + column // BLOCK * ROW + column % BLOCK // 4
        shifts = tl.load(at, exists, 0).to(tl.int32) >> (column % 4 * 4) & 0xF
    return shifts


@triton.jit
def _write_shifts(shifts, top, message, entry, blocks, BITS: tl.constexpr):
    """Write those header rows of a run that have the numbers of these blocks."""
    rows = tl.load(entry + HEADER) + blocks * (2 if BITS == 2 else 1)
    exists = rows < tl.load(entry + CODES)
    _pack(shifts, top, message, rows, exists, BITS)
    if BITS == 2:
        _pack(shifts >> 2, top, message, rows + 1, exists, BITS)


@triton.jit
def _mean(
    received, senders, stride, before, after, entry, shifted, BITS: tl.constexpr, ROWS: tl.constexpr
):
    """Return the mean of this tile over the messages, and its merged shifts and top."""
    WORDS: tl.constexpr = BLOCK * BITS // 16
    first_bit = tl.arange(0, BLOCK)[None, :] * BITS
    blocks, exists = _blocks(entry, ROWS)
    column = _columns_of(entry, 0, ROWS)
    has_header = (shifted != 0) & (tl.load(entry + COLUMNS) != 0)
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    exponents = column * 0
    largest_top = senders * 0
    for _ in range(senders):
        message = received.to(tl.pointer_type(tl.int16))
        # Read this sender's column scales.
        header = message + tl.load(entry + HEADER) * (WORDS + 1)
        shifts = _read_shifts(header, column, _only_if(has_header, exists), BITS)
        top = tl.load(header + WORDS, has_header, 0).to(tl.int32)
        exponents = tl.maximum(exponents, top - shifts)
        largest_top = tl.maximum(largest_top, top)
        # Decode its blocks, and add them in the order of the senders.
        at = message + (tl.load(entry + CODES) + blocks) * (WORDS + 1)
        words = tl.load(at + first_bit // 16, exists, 0).to(tl.int32)
        codes = (words << (32 - BITS - first_bit % 16)) >> (32 - BITS)  # this extends the sign
        scale = from_bf16_bits(tl.load(at + WORDS, exists, 0)) * before
        total += codes.to(tl.float32) * _power(-shifts) * scale
        received += stride
    return total * after, largest_top - exponents, largest_top


@triton.jit
def _encode(
    values, shifts, top, residual, message, entry, shifted, BITS: tl.constexpr, ROWS: tl.constexpr
):
    """Write this tile to the message, and update its residual.

    Return the rounding error and the values, both in levels, and the scale of each block.
    """
    LEVELS: tl.constexpr = 2.0 ** (BITS - 1) - 1
    blocks, exists = _blocks(entry, ROWS)
    values = _flushed(values) * _power(shifts)
    # Find each block's scale, rounded up to bf16.
    largest = tl.max(values.to(tl.int32, bitcast=True) & 0x7FFFFFFF, 1)[:, None]  # NaN wins here
    is_finite = largest < 0x7F800000
    values = tl.where(is_finite, values, 0.0)
    least = tl.where(shifted != 0, MIN_STEP * 2**MAX_SHIFT, MIN_STEP)
    if BITS == 2:
        above = tl.maximum(tl.max(values, 1)[:, None], least)
        below = tl.maximum(-tl.min(values, 1)[:, None], least)
        scale = tl.maximum(tl.maximum(above, below) * 0.5, tl.div_rn(tl.minimum(above, below), 1.5))
        scale = _clamp(scale, least, MAX_SCALE_2)
        scale = tl.where(above > below, -scale, scale)
    else:
        scale = tl.div_rn(tl.where(is_finite, largest, 0).to(tl.float32, bitcast=True), LEVELS)
        scale = _clamp(scale, least, MAX_SCALE_4 if BITS == 4 else MAX_SCALE_8)
    scale_bits = (scale.to(tl.int32, bitcast=True) + 0xFFFF) >> 16
    scale = from_bf16_bits(scale_bits)
    step = scale * _power(-shifts)
    # Express the gradient and the residual in levels; at most one level is fed back.
    levels = _flushed(tl.div_rn(values, scale))
    at = residual + (tl.load(entry + RESIDUAL) + blocks) * BLOCK + tl.arange(0, BLOCK)[None, :]
    left = tl.load(at, exists, 0.0)
    most = tl.where(shifted != 0, KEPT_LEVELS, 1.0)
    kept = _clamp(_flushed(tl.div_rn(_flushed(left), step)), -most, most)
    kept = tl.where(levels != 0, kept, 0.0)
    fed = _clamp(kept, -1.0, 1.0)
    # Round, and keep what is lost for the next step.
    wanted = levels + fed
    codes = (_clamp(wanted, -2.0 if BITS == 2 else -LEVELS, LEVELS) + ROUNDER) - ROUNDER
    error = wanted - codes
    left = tl.where((levels != 0) | (left == 0), 0.0, left)  # this also turns -0 into 0
    tl.store(at, left + (error + (kept - fed)) * step, exists)
    rows = tl.load(entry + CODES) + blocks
    _write_shifts(shifts, top, message, entry, blocks, BITS)
    _pack(codes, tl.where(is_finite, scale_bits, 0x7FC0), message, rows, exists, BITS)
    return error, levels, scale


@triton.jit
def _clamp(values, low, high):
    return tl.minimum(tl.maximum(values, low), high)


@triton.jit
def _pack(codes, last_word, message, rows, exists, BITS: tl.constexpr):
    WORDS: tl.constexpr = BLOCK * BITS // 16
    fields = (codes.to(tl.int32) & (2**BITS - 1)) << (tl.arange(0, BLOCK)[None, :] * BITS % 16)
    words = tl.sum(tl.reshape(fields, (rows.shape[0], WORDS, 16 // BITS)), 2)
    at = message.to(tl.pointer_type(tl.int16)) + rows * (WORDS + 1)
    tl.store(at + tl.arange(0, WORDS)[None, :], words.to(tl.int16), exists)
    tl.store(at + WORDS, last_word.to(tl.int16), exists)


@triton.jit
def _add_squared_norm(total, levels, scale):
    squares = tl.sum(levels * levels, 1)[:, None].to(tl.float64)
    scale = scale.to(tl.float64)
    tl.atomic_add(total, tl.sum(tl.sum(squares * scale * scale, 1), 0), sem="relaxed")


@unspecialized
def find_exponents(table, runs, flat, kind, exponents, ROWS: tl.constexpr):
    """Find the largest exponent of each gradient (its top), and of each of its columns.

    Each program reads one tile of a gradient, and updates ``exponents`` with an atomic maximum.

    This table has five numbers for each gradient: its first tile, its origin, size and columns, and
    the place of its top in ``exponents``.
    """
    entry = entry_of(table, runs, tl.program_id(0), 5)
    tile = tl.program_id(0) - tl.load(entry)
    columns = tl.load(entry + 3)
    across = (columns + BLOCK - 1) // BLOCK
    column = tile % across * BLOCK + tl.arange(0, BLOCK)
    at = (tile // across * ROWS + tl.arange(0, ROWS)[:, None]) * columns + column[None, :]
    held = (column[None, :] < columns) & (at < tl.load(entry + 2))
    bits = _read(flat, kind, tl.load(entry + 1) + at, held).to(tl.int32, bitcast=True)
    found = tl.minimum(tl.max(bits >> 23 & 0xFF, 0), MAX_EXPONENT)
    top = exponents + tl.load(entry + 4)
    tl.atomic_max(top, tl.max(found, 0), sem="relaxed")
    tl.atomic_max(top + 1 + column, found, column < columns, sem="relaxed")


@unspecialized
def encode(
    table,
    runs,
    shifted,
    flat,
    kind,
    exponents,
    residual,
    message,
    sums,
    count,
    BITS: tl.constexpr,
    ROWS: tl.constexpr,
):
    """Encode the runs. ``flat`` is viewed as int16, and ``sums`` has ``count`` values: 0 or 2."""
    entry = entry_of(table, runs, tl.program_id(0), FIELDS)
    at, held = _in_flat(entry, ROWS)
    has_shifts = (shifted + count != 0) & (tl.load(entry + COLUMNS) != 0)
    exponents += tl.load(entry + TOP)
    top = tl.load(exponents, has_shifts, 0)
    first = tl.load(entry + COLUMN)
    leftmost = tl.where(tl.load(entry + GAP) != 0, first, 0)  # each row of a strip begins there
    column = leftmost + _columns_of(entry, first - leftmost, ROWS)
    _, exists = _blocks(entry, ROWS)
    of_columns = tl.load(exponents + 1 + column, _only_if(has_shifts, exists), 0)
    shifts = tl.minimum(top - of_columns, MAX_SHIFT)
    values = _read(flat, kind, at, held)
    used = shifts * shifted
    error, levels, scale = _encode(values, used, top, residual, message, entry, shifted, BITS, ROWS)
    if count != 0:
        weights = _power(shifts - used)
        _add_squared_norm(sums, tl.minimum(tl.abs(error), tl.abs(levels)) * weights, scale)
        _add_squared_norm(sums + 1, levels * weights, scale)


@unspecialized
def average(
    table,
    runs,
    shifted,
    received,
    senders,
    stride: tl.int64,
    before,
    after,
    residual,
    message,
    BITS: tl.constexpr,
    ROWS: tl.constexpr,
):
    """Encode the mean of messages that are ``stride`` bytes apart."""
    entry = entry_of(table, runs, tl.program_id(0), FIELDS)
    mean, shifts, top = _mean(received, senders, stride, before, after, entry, shifted, BITS, ROWS)
    _encode(mean, shifts, top, residual, message, entry, shifted, BITS, ROWS)


@unspecialized
def decode(
    table,
    runs,
    shifted,
    received,
    senders,
    stride: tl.int64,
    before,
    after,
    flat,
    kind,
    BITS: tl.constexpr,
    ROWS: tl.constexpr,
):
    """Write the mean of messages that are ``stride`` bytes apart to the runs of ``flat``."""
    entry = entry_of(table, runs, tl.program_id(0), FIELDS)
    at, held = _in_flat(entry, ROWS)
    mean, _, _ = _mean(received, senders, stride, before, after, entry, shifted, BITS, ROWS)
    mean = tl.where((kind == FP16) & (mean == mean), _clamp(mean, -MAX_FP16, MAX_FP16), mean)
    tl.store(flat.to(tl.pointer_type(tl.float32)) + at, mean, _only_if(kind == FP32, held))
    tl.store(flat + at, narrowed(kind, mean), _only_if(kind != FP32, held))
