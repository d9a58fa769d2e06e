"""The arithmetic of a one-bit round, with the quantizer in CPU kernels."""

from __future__ import annotations

from math import prod
from pathlib import Path

import torch
from torch import Tensor

from consensus_opt.transports.compressors._cpu import call, is_array
from consensus_opt.transports.compressors.operations import Operations, advance
from consensus_opt.transports.compressors.signs import (
    BLOCK,
    BLOCK_BYTES,
    FIRST_GAINS,
    decode,
    encode,
)

SOURCE = Path(__file__).with_suffix(".c")


def _encode(
    values: Tensor, lengths: Tensor, gain: float, out: Tensor, is_dense: Tensor | None = None
) -> None:
    blocks = values.shape[-2]
    lengths = lengths.contiguous()
    bits = out.shape[-2] // blocks
    has_flags = is_dense is None or is_array(is_dense, torch.bool, blocks)
    if has_flags and is_array(lengths, torch.float32, blocks) and _fit(values, bits, out):
        gain *= FIRST_GAINS[bits - 1]
        call(SOURCE, "encode", values, lengths, gain, out, is_dense, blocks, bits)
    else:
        encode(values, lengths, gain, out, is_dense)


def _decode(message: Tensor, bits: int = 1) -> Tensor:
    *batch, rows, _ = message.shape
    blocks = rows // bits
    message = message.contiguous()
    if not is_array(message, torch.uint8, *batch, bits * blocks, BLOCK_BYTES):
        return decode(message, bits)
    values = message.new_empty(*batch, blocks, BLOCK, dtype=torch.float32)
    call(SOURCE, "decode", message, values, prod(batch), blocks, bits)
    return values


def _advance(
    reference: Tensor, own: Tensor, theirs: Tensor, is_pair: bool, factor: float
) -> Tensor:
    bits = own.shape[-2] // reference.shape[-2]
    if not (_fit(reference, bits, own) and _fit(reference, bits, theirs)):
        return advance(reference, own, theirs, is_pair, factor)
    change = torch.empty_like(reference)
    factor = float(factor)
    call(SOURCE, "advance", reference, own, theirs, is_pair, factor, change, len(change), bits)
    return change


def _fit(values: Tensor, bits: int, message: Tensor) -> bool:
    """Tell whether both are C arrays, and the message has ``bits`` rows for each block."""
    is_message = is_array(message, torch.uint8, bits * len(values), BLOCK_BYTES)
    return is_message and bits > 0 and is_array(values, torch.float32, len(values), BLOCK)


class CpuOperations(Operations):
    """Calls ``_cpu_signs.c`` where it can. The results equal the plain operations bitwise."""

    _encode = staticmethod(_encode)
    _decode = staticmethod(_decode)
    _advance = staticmethod(_advance)
