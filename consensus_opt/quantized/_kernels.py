"""Triton kernels that give the bits of ``codec.py``; ``fused.py`` launches them.

The module is private, because it cannot be imported without Triton.

A program takes a tile of ``ROWS`` consecutive blocks of one run. The ``table`` has four numbers
for each of the ``runs``: its first tile, its first row in a message, its start and its length.
They are int64, and so is every offset that follows from them.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import inspect

import triton
import triton.language as tl

from consensus_opt.quantized import _codec as codec
from consensus_opt.transports.compressors.kernels import (
    FP16,
    FP32,
    entry_of,
    from_bf16_bits,
    narrowed,
    widened,
)

BLOCK = tl.constexpr(codec.BLOCK)
MIN_SCALE = tl.constexpr(codec.MIN_SCALE)
MAX_SCALE_4, MAX_SCALE_8 = tl.constexpr(codec.MAX_SCALES[4]), tl.constexpr(codec.MAX_SCALES[8])
MAX_FP16 = tl.constexpr(65504.0)
ROUNDER = tl.constexpr(1.5 * 2**23)
"""In fp32, a sum with it is rounded to an integer, with ties to even."""


def _kernel(function):
    """Compile once for each ``BITS``, in the self-check: loading a kernel may wait for the GPU."""
    names = [name for name in inspect.signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=names, do_not_specialize_on_alignment=names)


@triton.jit
def _locate(table, runs, ROWS: tl.constexpr):
    """Return this tile's rows and which exist, and its values' places in ``flat`` and which do."""
    entry = entry_of(table, runs, tl.program_id(0), 4)
    blocks = (tl.program_id(0) - tl.load(entry)) * ROWS + tl.arange(0, ROWS)[:, None]
    in_run = blocks * BLOCK + tl.arange(0, BLOCK)[None, :]
    row, start, length = tl.load(entry + 1), tl.load(entry + 2), tl.load(entry + 3)
    return row + blocks, blocks * BLOCK < length, start + in_run, in_run < length


@triton.jit
def _mean(received, senders, stride, before, after, rows, exists, BITS: tl.constexpr):
    """Decode these rows of the messages, and add them in their order."""
    WORDS: tl.constexpr = BLOCK * BITS // 16
    first_bit = tl.arange(0, BLOCK)[None, :] * BITS
    total = tl.zeros((rows.shape[0], BLOCK), tl.float32)
    for _ in range(senders):
        at = received.to(tl.pointer_type(tl.int16)) + rows * (WORDS + 1)
        words = tl.load(at + first_bit // 16, exists, 0).to(tl.int32)
        codes = (words << (32 - BITS - first_bit % 16)) >> (32 - BITS)  # this extends the sign
        total += codes.to(tl.float32) * (from_bf16_bits(tl.load(at + WORDS, exists, 0)) * before)
        received += stride
    return total * after


@triton.jit
def _encode(values, residual, message, rows, exists, BITS: tl.constexpr):
    """Write these rows and their residual; return the error and values in levels, and the scale."""
    LEVELS: tl.constexpr = 2.0 ** (BITS - 1) - 1
    largest = tl.max(values.to(tl.int32, bitcast=True) & 0x7FFFFFFF, 1)[:, None]  # NaN wins here
    is_finite = largest < 0x7F800000
    scale = tl.div_rn(tl.where(is_finite, largest, 0).to(tl.float32, bitcast=True), LEVELS)
    scale = _clamp(scale, MIN_SCALE, MAX_SCALE_4 if BITS == 4 else MAX_SCALE_8)
    scale_bits = (scale.to(tl.int32, bitcast=True) + 0xFFFF) >> 16
    scale = from_bf16_bits(scale_bits)
    levels = tl.div_rn(tl.where(is_finite, values, 0.0), scale)
    at = residual + rows * BLOCK + tl.arange(0, BLOCK)[None, :]
    left = tl.load(at, exists, 0.0)
    wanted = tl.where(levels != 0, levels + _clamp(tl.div_rn(left, scale), -1.0, 1.0), 0.0)
    codes = (_clamp(wanted, -LEVELS, LEVELS) + ROUNDER) - ROUNDER
    error = wanted - codes
    tl.store(at, tl.where(levels != 0, 0.0, left) + error * scale, exists)
    _pack(codes, tl.where(is_finite, scale_bits, 0x7FC0), message, rows, exists, BITS)
    return error, levels, scale


@triton.jit
def _clamp(values, low, high):
    return tl.minimum(tl.maximum(values, low), high)


@triton.jit
def _pack(codes, scale_bits, message, rows, exists, BITS: tl.constexpr):
    WORDS: tl.constexpr = BLOCK * BITS // 16
    fields = (codes.to(tl.int32) & (2**BITS - 1)) << (tl.arange(0, BLOCK)[None, :] * BITS % 16)
    words = tl.sum(tl.reshape(fields, (rows.shape[0], WORDS, 16 // BITS)), 2)
    at = message.to(tl.pointer_type(tl.int16)) + rows * (WORDS + 1)
    tl.store(at + tl.arange(0, WORDS)[None, :], words.to(tl.int16), exists)
    tl.store(at + WORDS, scale_bits.to(tl.int16), exists)


@triton.jit
def _add_squared_norm(total, levels, scale):
    squares = tl.sum(levels * levels, 1)[:, None].to(tl.float64)
    scale = scale.to(tl.float64)
    tl.atomic_add(total, tl.sum(tl.sum(squares * scale * scale, 1), 0), sem="relaxed")


@_kernel
def encode(
    table, runs, flat, kind, residual, message, sums, count, BITS: tl.constexpr, ROWS: tl.constexpr
):
    """Encode the runs. ``flat`` is viewed as int16, and ``sums`` has ``count`` values: 0 or 2."""
    rows, exists, at, held = _locate(table, runs, ROWS)
    full = tl.load(flat.to(tl.pointer_type(tl.float32)) + at, held & (kind == FP32), 0.0)
    values = widened(kind, full, tl.load(flat + at, held & (kind != FP32), 0))
    error, levels, scale = _encode(values, residual, message, rows, exists, BITS)
    if count != 0:
        _add_squared_norm(sums, error, scale)
        _add_squared_norm(sums + 1, levels, scale)


@_kernel
def average(
    table,
    runs,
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
    rows, exists, _, _ = _locate(table, runs, ROWS)
    mean = _mean(received, senders, stride, before, after, rows, exists, BITS)
    _encode(mean, residual, message, rows, exists, BITS)


@_kernel
def decode(
    table,
    runs,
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
    """Write that mean to the runs."""
    rows, exists, at, held = _locate(table, runs, ROWS)
    mean = _mean(received, senders, stride, before, after, rows, exists, BITS)
    mean = tl.where((kind == FP16) & (mean == mean), _clamp(mean, -MAX_FP16, MAX_FP16), mean)
    tl.store(flat.to(tl.pointer_type(tl.float32)) + at, mean, held & (kind == FP32))
    tl.store(flat + at, narrowed(kind, mean), held & (kind != FP32))
