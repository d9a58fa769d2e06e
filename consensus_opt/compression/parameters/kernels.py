"""Triton kernels for ``operations.py``, ``signs.py`` and ``sample.py``; ``fused.py`` calls them.

A program takes ``ROWS`` consecutive groups of a message, and the same member of each. It reads each
value once, and keeps all that lies between the plain operations in registers.

The kernels of a message begin with a ``table`` of its ``ranges``, each with five numbers: its first
tile of ``ROWS`` groups; its first group; its length; its first row in the message; and its bits.
Lengths and rows count in groups.

All have to be compiled with ``enable_fp_fusion=False``: a fused multiply-add rounds only once, and
so would give another reference than a rank without kernels has.
"""

# Triton reads annotations as the types of a kernel's arguments, so there are no others.
# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs

import triton
import triton.language as tl

from consensus_opt.compression.parameters import signs
from consensus_opt.compression.parameters.blocks import ADDRESSABLE

BLOCK = tl.constexpr(signs.BLOCK)
WORDS = tl.constexpr(signs.BLOCK // 16)
"""A row of a message has this many 16-bit words of signs, and one for the scale."""
MIN_ENERGY = tl.constexpr(signs.MIN_ENERGY)
MAX_SCALE = tl.constexpr(signs.MAX_SCALE)
FP32, BF16, FP16 = map(tl.constexpr, range(len(ADDRESSABLE)))

# Triton would compile a kernel anew when one of these becomes 1, or a multiple of 16.
_kernel = triton.jit(do_not_specialize=["ranges", "group", "senders", "stride", "owner", "count"])


@triton.jit
def entry_of(table, ranges, tile, WIDTH: tl.constexpr):
    """Return a pointer to a tile's range in a table whose entries begin with their first tile."""
    low = ranges * 0
    high = ranges
    while high - low > 1:
        middle = (low + high) // 2
        has_begun = tl.load(table + WIDTH * middle) <= tile
        low = tl.where(has_begun, middle, low)
        high = tl.where(has_begun, high, middle)
    return table + WIDTH * low


@triton.jit
def _locate(table, ranges, tile, ROWS: tl.constexpr):
    """Return a tile's groups, their rows, which of them exist, the rows of a bit, and the bits."""
    entry = entry_of(table, ranges, tile, 5)
    offsets = (tile - tl.load(entry)) * ROWS + tl.arange(0, ROWS)
    groups = tl.load(entry + 1) + offsets
    length = tl.load(entry + 2)
    rows = tl.load(entry + 3) + offsets
    return groups, rows, offsets < length, length, tl.load(entry + 4).to(tl.int32)


@triton.jit
def _values(tensor, blocks):
    """Return pointers to the values in these rows of a tensor of shape ``(k, BLOCK)``."""
    return tensor + blocks[:, None] * BLOCK + tl.arange(0, BLOCK)[None, :]


@triton.jit
def _is_held(length):
    return tl.arange(0, BLOCK)[None, :] < length.to(tl.int32)[:, None]


@triton.jit
def _bf16_bits(values):
    """Round to the nearest bf16, ties to even; Triton's interpreter would truncate."""
    bits = values.to(tl.int32, bitcast=True)
    return tl.where(values == values, (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, 0x7FC0)


@triton.jit
def from_bf16_bits(bits):
    """Return in fp32 the bf16 that has these bits."""
    return (bits.to(tl.int32) << 16).to(tl.float32, bitcast=True)


@triton.jit
def _parameters(addresses, blocks, exists, dtype: tl.constexpr):
    """Return pointers to the parameters in these blocks, as if they had this dtype."""
    starts = tl.load(addresses + 2 * blocks, exists, 0).to(tl.pointer_type(dtype))
    return starts[:, None] + tl.arange(0, BLOCK)[None, :]


@triton.jit
def widened(kind, full, half):
    """Return ``full``, or in fp32 the number whose bits are ``half``."""
    fp16 = half.to(tl.float16, bitcast=True).to(tl.float32)
    return tl.where(kind == FP32, full, tl.where(kind == BF16, from_bf16_bits(half), fp16))


@triton.jit
def narrowed(kind, full):
    """Return the bits of the nearest fp16 if that is the kind, or else of the nearest bf16."""
    fp16 = full.to(tl.float16).to(tl.int16, bitcast=True)
    return tl.where(kind == FP16, fp16, _bf16_bits(full).to(tl.int16))


@triton.jit
def _read(addresses, blocks, exists, held):
    """Return the parameters in fp32."""
    kind = tl.load(addresses + 2 * blocks + 1, exists, 0)[:, None]
    full = tl.load(_parameters(addresses, blocks, exists, tl.float32), held & (kind == FP32), 0.0)
    half = tl.load(_parameters(addresses, blocks, exists, tl.int16), held & (kind != FP32), 0)
    return widened(kind, full, half)


@triton.jit
def _add(addresses, lengths, blocks, exists, change):
    """Add to the parameters in fp32, and round the sum to their dtype."""
    held = _is_held(tl.load(lengths + blocks, exists, 0.0))
    kind = tl.load(addresses + 2 * blocks + 1, exists, 0)[:, None]
    full = _read(addresses, blocks, exists, held) + change
    half = narrowed(kind, full)
    tl.store(_parameters(addresses, blocks, exists, tl.float32), full, held & (kind == FP32))
    tl.store(_parameters(addresses, blocks, exists, tl.int16), half, held & (kind != FP32))


@triton.jit
def _words(message, rows):
    return message.to(tl.pointer_type(tl.int16)) + rows * (WORDS + 1)


@triton.jit
def _levels(is_set, code):
    """Return what the bits of some blocks stand for."""
    scale = from_bf16_bits(code & -2)
    unset = scale * ((code & 1) - 1).to(tl.float32)
    return tl.where(is_set, scale[:, None], unset[:, None])


@triton.jit
def _decode_bit(message, rows, exists, ROWS: tl.constexpr):
    at = _words(message, rows)
    words = tl.load(at[:, None] + tl.arange(0, WORDS)[None, :], exists[:, None], 0).to(tl.int32)
    bits = (words[:, :, None] >> tl.arange(0, 16)[None, None, :]) & 1
    code = tl.load(at + WORDS, exists, 0).to(tl.int32)
    return _levels(tl.reshape(bits, (ROWS, BLOCK)) != 0, code)


@triton.jit
def _decode(message, rows, exists, next_bit, bits, ROWS: tl.constexpr):
    values = _decode_bit(message, rows, exists, ROWS)
    for bit in range(1, bits):
        values += _decode_bit(message, rows + bit * next_bit, exists, ROWS)
    return values


@triton.jit
def _encode_bit(values, length, is_dense, gain, message, rows, exists, ROWS: tl.constexpr):
    """Write one bit of each value, and return what those bits stand for."""
    sizes = tl.abs(values)
    total = tl.sum(sizes, 1)
    is_negative = tl.sum(sizes * values, 1) < 0
    has_zeros = (tl.sum((values != 0).to(tl.float32), 1) < length) & ~is_dense
    mean = tl.div_rn(total, tl.maximum(length, 1.0))
    typical = tl.div_rn(tl.sum(values * values, 1), total)
    typical = tl.minimum(tl.where(typical < total, typical, total), MAX_SCALE)  # 0 / 0 is not less
    is_one_sided = has_zeros | (mean <= typical * MIN_ENERGY) | (typical == MAX_SCALE)
    scale = tl.where(is_one_sided, typical, mean * gain) * tl.where(is_negative, -1.0, 1.0)
    threshold = tl.where(is_one_sided, 0.5 * scale, 0.0)
    is_set = (values > threshold[:, None]) ^ is_negative[:, None]
    code = (_bf16_bits(scale) & -2) + is_one_sided.to(tl.int32)
    bits = tl.reshape(is_set.to(tl.int32), (ROWS, WORDS, 16)) << tl.arange(0, 16)[None, None, :]
    at = _words(message, rows)
    words = tl.sum(bits, 2).to(tl.int16)
    tl.store(at[:, None] + tl.arange(0, WORDS)[None, :], words, exists[:, None])
    tl.store(at + WORDS, code.to(tl.int16), exists)
    return _levels(is_set, code)


@triton.jit
def _encode(
    values, length, is_dense, gain, message, rows, exists, next_bit, bits, ROWS: tl.constexpr
):
    """Write ``Q(values)``, and return it."""
    sent = tl.zeros_like(values)
    for bit in range(bits):
        at = rows + bit * next_bit
        factor = tl.where(bit == 0, gain, 1.0)
        levels = _encode_bit(values, length, is_dense, factor, message, at, exists, ROWS)
        values = tl.where(_is_held(length), values - levels, 0.0)
        sent += levels
    return sent


@_kernel
def sample(addresses, weights, count, masked, out, ROWS: tl.constexpr):
    """Write the weighted values at these addresses; address 0 is padding."""
    at = tl.program_id(0) * (ROWS * BLOCK) + tl.arange(0, ROWS * BLOCK)
    address = tl.load(addresses + 2 * at, at < count, 0)
    kind = tl.load(addresses + 2 * at + 1, at < count, 0)
    full = tl.load(address.to(tl.pointer_type(tl.float32)), (address != 0) & (kind == FP32), 0.0)
    half = tl.load(address.to(tl.pointer_type(tl.int16)), kind != FP32, 0)
    values = widened(kind, full, half)
    values = tl.where(tl.abs(values) < masked, values, 0.0)
    tl.store(out + at, values * tl.load(weights + at, at < count, 0.0), at < count)


@_kernel
def pack(
    table, ranges, group, addresses, lengths, reference, gain, gains, message, ROWS: tl.constexpr
):
    """Write ``Q(x - r)``; ``gains`` holds ``signs.FIRST_GAINS``."""
    member = tl.program_id(0) % group
    groups, rows, exists, next_bit, bits = _locate(table, ranges, tl.program_id(0) // group, ROWS)
    blocks = groups * group + member
    length = tl.load(lengths + blocks, exists, 0.0)
    held = _is_held(length)
    values = _read(addresses, blocks, exists, held) - tl.load(_values(reference, blocks), held, 0.0)
    values = tl.where(tl.abs(values) < float("inf"), values, 0.0)
    first_gain = gain * tl.load(gains + bits - 1)
    is_dense = tl.zeros_like(exists)
    rows = rows * group + member
    next_bit *= group
    _encode(values, length, is_dense, first_gain, message, rows, exists, next_bit, bits, ROWS)


@_kernel
def average(
    table,
    ranges,
    group,
    lengths,
    owner,
    received,
    senders,
    stride,
    state,
    gain,
    gains,
    message,
    residual,
    ROWS: tl.constexpr,
):
    """Write ``Q(mean + e)`` for one member of each group, and what that leaves."""
    groups, rows, exists, next_bit, bits = _locate(table, ranges, tl.program_id(0), ROWS)
    total = tl.zeros((ROWS, BLOCK), tl.float32)
    is_dense = tl.zeros_like(exists)
    for sender in range(senders):
        theirs = rows + sender * stride
        total += _decode(received, theirs, exists, next_bit, bits, ROWS)
        code = tl.load(_words(received, theirs) + WORDS, exists, 0).to(tl.int32)
        is_dense |= ((code & 1) == 0) & ((code & 0x7FFF) != 0)
    length = tl.load(lengths + groups * group + owner, exists, 0.0)
    error = tl.load(_values(state, groups), exists[:, None], 0.0).to(tl.float32)
    mean = tl.where(_is_held(length), tl.div_rn(total, senders.to(tl.float32)) + error, 0.0)
    first_gain = gain * tl.load(gains + bits - 1)
    sent = _encode(mean, length, is_dense, first_gain, message, rows, exists, next_bit, bits, ROWS)
    tl.store(_values(residual, rows), from_bf16_bits(_bf16_bits(mean - sent)), exists[:, None])


@_kernel
def keep(table, ranges, group, residual, state, ROWS: tl.constexpr):
    """Make the residual of ``average`` the new e."""
    groups, rows, exists, _, _ = _locate(table, ranges, tl.program_id(0), ROWS)
    left = tl.load(_values(residual, rows), exists[:, None])
    tl.store(_values(state, groups), left, exists[:, None])


@_kernel
def apply_mean(
    table,
    ranges,
    group,
    addresses,
    lengths,
    reference,
    message,
    received,
    stride,
    advance,
    strength,
    may_apply,
    ROWS: tl.constexpr,
):
    """Move r and x by the mean of all workers."""
    member = tl.program_id(0) % group
    groups, rows, exists, next_bit, bits = _locate(table, ranges, tl.program_id(0) // group, ROWS)
    blocks = groups * group + member
    own = _decode(message, rows * group + member, exists, next_bit * group, bits, ROWS)
    mean = _decode(received, rows + member * stride, exists, next_bit, bits, ROWS)
    change = mean - own
    if group == 1:
        mean += own
    at = _values(reference, blocks)
    tl.store(at, tl.load(at, exists[:, None], 0.0) + mean * advance, exists[:, None])
    _add(addresses, lengths, blocks, exists, change * tl.load(may_apply).to(tl.float32) * strength)


@_kernel
def apply_gossip(
    table,
    ranges,
    group,
    addresses,
    lengths,
    reference,
    message,
    received,
    senders,
    stride,
    weights,
    correction,
    strength,
    may_apply,
    ROWS: tl.constexpr,
):
    """Move r by this worker's message, c by the neighbours', and x by c."""
    blocks, rows, exists, next_bit, bits = _locate(table, ranges, tl.program_id(0), ROWS)
    own = _decode(message, rows, exists, next_bit, bits, ROWS)
    change = tl.load(_values(correction, blocks), exists[:, None], 0.0)
    for sender in range(senders):
        theirs = _decode(received, rows + sender * stride, exists, next_bit, bits, ROWS)
        change += (theirs - own) * tl.load(weights + sender)
    tl.store(_values(correction, blocks), change, exists[:, None])
    at = _values(reference, blocks)
    tl.store(at, tl.load(at, exists[:, None], 0.0) + own, exists[:, None])
    _add(addresses, lengths, blocks, exists, change * tl.load(may_apply).to(tl.float32) * strength)
