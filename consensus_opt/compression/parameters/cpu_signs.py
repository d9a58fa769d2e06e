"""The arithmetic of a one-bit round, with the quantizer in CPU kernels."""

from math import prod
from pathlib import Path

import torch
from torch import Tensor

from consensus_opt.compression.cpu import call, is_array
from consensus_opt.compression.parameters.blocks import Chunk
from consensus_opt.compression.parameters.operations import MeanFactors, Operations, advance
from consensus_opt.compression.parameters.signs import (
    BLOCK,
    BLOCK_BYTES,
    FIRST_GAINS,
    decode,
    encode,
)

SOURCE = Path(__file__).with_suffix(".c")
_EXACT_STRENGTHS = 0.0, 0.5, 1.0
"""With these, ``x + strength * change`` is the same with and without a fused multiply-add."""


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
    """Calls ``cpu_signs.c`` where it can. The results equal the plain operations bitwise."""

    _encode = staticmethod(_encode)
    _decode = staticmethod(_decode)
    _advance = staticmethod(_advance)

    def _pack_chunk(self, chunk: Chunk, reference: Tensor, gain: float, out: Tensor) -> None:
        rows = reference[..., chunk.at, :]
        if not self._can_work_in_place(chunk, rows, out):
            super()._pack_chunk(chunk, reference, gain, out)
            return
        gain *= FIRST_GAINS[chunk.bits - 1]
        call(SOURCE, "pack", *self._tables(chunk), rows, gain, out, len(rows), chunk.bits)

    def _apply_chunk(
        self,
        chunk: Chunk,
        reference: Tensor,
        own: Tensor,
        theirs: Tensor,
        factors: MeanFactors,
        may_apply: Tensor | None,
    ) -> None:
        is_exact = may_apply is None and factors.strength in _EXACT_STRENGTHS
        if not (is_exact and self._can_work_in_place(chunk, reference, own, theirs)):
            super()._apply_chunk(chunk, reference, own, theirs, factors, may_apply)
            return
        is_pair = self.blocks.group == 1
        numbers = is_pair, *map(float, factors), len(reference), chunk.bits
        call(SOURCE, "apply", *self._tables(chunk), reference, own, theirs, *numbers)
        torch.autograd.graph.increment_version(chunk.views)  # as an operation in place does

    def _can_work_in_place(self, chunk: Chunk, reference: Tensor, *messages: Tensor) -> bool:
        """Tell whether a kernel can use the parameters' own memory, which saves several passes."""
        are_fp32 = all(type(view) is Tensor and view.dtype == torch.float32 for view in chunk.views)
        have_rows = all(_fit(reference, chunk.bits, message) for message in messages)
        return self.blocks.is_addressable and are_fp32 and have_rows

    def _tables(self, chunk: Chunk) -> tuple[Tensor, Tensor]:
        return self.blocks.addresses[chunk.at], self.blocks.lengths[chunk.at]
