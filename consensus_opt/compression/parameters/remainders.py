"""Sends values in a few bits to receivers that hold a base near them, though not the sender's.

A value is rounded to a multiple of its block's step, and only the last bits of that multiple are
sent. The receiver takes the multiple with those bits that is nearest to its own base. Zeros stay
exact, and a block that equals the base stays the base. A coarse message counts the multiples from
the base instead. Most are then small, and a Huffman code shortens them.

Source: Lu and De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", ICML 2020.
"""

import zlib
from collections.abc import Sequence
from gzip import GzipFile
from io import BytesIO

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.transports.transport import arithmetic_dtype

_BLOCK = 64
_PIECE = 1 << 17
"""So many values fit into a CPU's cache. Each such piece of a row has its own number of bits."""
_MARGIN = 16
"""Another base may be this many times as far from the values as the sender's."""
_FAR = 0.25
"""A piece takes 8 bits if its difference from the base exceeds this share of its own norm."""
_FINEST = 2.0**-18
"""The smallest step, as a share of the values. With it fp32 still holds all multiples exactly."""
_COARSE = 1.5
"""A coarse step is this multiple of a block's root mean square difference from the base.

Its error has no preferred direction, and changed the loss of small GPTs by less than 0.003.
"""
_AS_GZIP = 16 + zlib.MAX_WBITS


def encode(
    rows: Sequence[Tensor], base: Sequence[Tensor], is_same_base: bool, is_coarse: bool = False
) -> bytes:
    """Return these vectors in 4 bits, or in 8 if the receivers may have another base.

    The same base may differ by a rounding error. With ``is_coarse`` it has to be bitwise the same,
    and 2 bits take the place of 4.
    """
    level = zlib.Z_BEST_SPEED if is_coarse else zlib.Z_NO_COMPRESSION
    huffman = zlib.compressobj(level, wbits=_AS_GZIP, strategy=zlib.Z_HUFFMAN_ONLY)
    message = BytesIO()
    for row, base_row in zip(rows, base, strict=True):
        for piece, base_piece in zip(_pieces(row), _pieces(base_row), strict=True):
            encoded = _encode(_blocks(piece), _blocks(base_piece), is_same_base, is_coarse)
            message.write(huffman.compress(encoded))
    message.write(huffman.flush())
    return message.getvalue()


def _encode(values: Tensor, near: Tensor, is_same_base: bool, is_coarse: bool) -> bytes:
    values = values.to(near.dtype)
    difference = (values - near).abs_()
    bits = 4 if is_same_base and difference.norm() <= _FAR * values.norm() else 8
    reach = difference.amax(1, keepdim=True) * (1 if is_same_base else _MARGIN)
    finest = _FINEST * values.abs().amax(1, keepdim=True) * (reach > 0)
    levels = 0.98 * (2 ** (bits - 1) - 1)  # the rest is room for rounding errors
    steps = (reach / levels).maximum(finest)
    if is_coarse and bits == 4:
        steps = steps.maximum(_COARSE * difference.square_().mean(1, keepdim=True).sqrt_())
    steps = steps.bfloat16()
    multiples = _multiples(values, steps)
    counts_from_base = is_coarse and is_same_base
    if counts_from_base:
        multiples -= _multiples(near, steps)
    codes = multiples.bitwise_and_(2**bits - 1).to(torch.uint8)
    if bits == 4:
        codes = codes[:, ::2] | codes[:, 1::2] << 4
    header = bytes([bits, counts_from_base])
    return b"".join([header, steps.view(torch.uint8).numpy().tobytes(), codes.numpy().tobytes()])


def mean(messages: Sequence[bytes], base: Sequence[Tensor]) -> list[Tensor]:
    """Return the mean of the vectors in these messages, on the CPU."""
    streams = [GzipFile(fileobj=BytesIO(each)) for each in messages]
    rows = [row.to("cpu", copy=True) for row in base]
    for piece in (each for row in rows for each in _pieces(row)):
        near = _blocks(piece)
        total = torch.zeros_like(near, dtype=torch.float64)
        for stream in streams:
            total += _decode(stream, near)
        values = total.div_(len(streams)).flatten()[: len(piece)]
        piece.copy_(values.where(piece.isfinite(), piece))
    return rows


def _decode(stream: GzipFile, near: Tensor) -> Tensor:
    bits, counts_from_base = stream.read(2)
    steps = from_bytes(stream.read(2 * len(near)), torch.bfloat16).unsqueeze(1)
    codes = from_bytes(stream.read(near.numel() * bits // 8), torch.uint8)
    if bits == 4:
        codes = torch.stack([codes & 15, codes >> 4], 1)
    nearest = _multiples(near, steps)
    offsets = codes.view(near.shape).int() - (0 if counts_from_base else nearest)
    half = 2 ** (bits - 1)
    multiples = offsets.add_(half).bitwise_and_(2**bits - 1).sub_(half).add_(nearest)
    return torch.where(steps > 0, multiples * steps.to(near.dtype), near)


def from_bytes(data: bytes, dtype: torch.dtype) -> Tensor:
    """Return a vector with a copy of these bytes."""
    return torch.frombuffer(bytearray(data), dtype=dtype)


def _pieces(row: Tensor) -> Sequence[Tensor]:
    return torch.split(row, _PIECE) if len(row) else ()


def _blocks(piece: Tensor) -> Tensor:
    """Return a copy on the CPU, in rows of ``_BLOCK``; what is not finite becomes 0."""
    values = piece.cpu().to(arithmetic_dtype(piece.dtype)).nan_to_num(0.0, 0.0, 0.0)
    return pad(values, (0, -len(values) % _BLOCK)).view(-1, _BLOCK)


def _multiples(values: Tensor, steps: Tensor) -> Tensor:
    return (values / steps).nan_to_num_(0.0).clamp_(-(2**30), 2**30).round_().int()
