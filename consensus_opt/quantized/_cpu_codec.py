"""The quantizer of gradients in CPU kernels: one call to encode, to average or to decode."""

from __future__ import annotations

from functools import cached_property
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor

from consensus_opt.quantized._codec import BLOCK, Codec, mean_factors, row_bytes
from consensus_opt.transports.compressors._cpu import call, is_array
from consensus_opt.transports.compressors.blocks import ADDRESSABLE

SOURCE = Path(__file__).with_suffix(".c")


class CpuCodec(Codec):
    """Calls ``_cpu_codec.c``, and leaves to the plain operations what that cannot address.

    All results have the bits of the plain operations, but for the payload of a decoded NaN and for
    ``sums``, which are added in another order.
    """

    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        has_room = sums is None or is_array(sums, torch.float64, 2)
        if has_room and self._holds_runs(flat) and self._are_outputs(residual, message):
            self._call("encode", 2, flat, ADDRESSABLE.index(flat.dtype), residual, message, sums)
        else:
            super().encode(flat, residual, message, sums)

    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        if self._is_message(received[0]) and self._are_outputs(residual, message):
            self._call("average", len(received), *_senders(received), residual, message)
        else:
            super().average(received, residual, message)

    def decode(self, received: Tensor, flat: Tensor) -> None:
        if self._is_message(received[0]) and self._holds_runs(flat):
            kind = ADDRESSABLE.index(flat.dtype)
            self._call("decode", len(received), *_senders(received), flat, kind)
            torch.autograd.graph.increment_version(flat)  # as an operation in place does
        else:
            super().decode(received, flat)

    def _holds_runs(self, flat: Tensor) -> bool:
        is_whole = flat.dtype in ADDRESSABLE and is_array(flat, flat.dtype, flat.numel())
        return is_whole and all(0 <= edge <= len(flat) for edge in self._extent)

    def _is_message(self, message: Tensor) -> bool:
        return is_array(message, torch.uint8, self.rows, row_bytes(self.bits))

    def _are_outputs(self, residual: Tensor, message: Tensor) -> bool:
        return is_array(residual, torch.float32, self.blocks, BLOCK) and self._is_message(message)

    def _call(self, kernel: str, tables: int, *arguments: Tensor | float | None) -> None:
        """Run a kernel with scratch space for so many tables of factors, and two rows more."""
        scratch = self._layout.new_empty(tables + 2, self._pitch, dtype=torch.float32)
        call(SOURCE, kernel, self._layout, scratch, *arguments)

    @cached_property
    def _extent(self) -> tuple[int, int]:
        edges = [(*run, run.start + run.length, run.origin + run.size) for run in self.runs]
        return min(chain([0], *edges)), max(chain([0], *edges))

    @cached_property
    def _pitch(self) -> int:
        return (max((run.columns for run in self.runs), default=0) // BLOCK + 2) * BLOCK

    @cached_property
    def _layout(self) -> Tensor:
        """The ``Layout`` of the C source; sorted, so that the runs of a gradient are together."""
        entries, row, block = [], 0, 0
        for run in self.runs:
            first = row + self.column_scales * run.header_rows
            entries.append((*run, run.width, run.header_rows, row, first, block))
            row, block = first + run.blocks, block + run.blocks
        numbers = self.bits, self.column_scales, self.kept_levels, self._pitch, len(entries)
        return torch.tensor([*chain(numbers, *sorted(entries))], dtype=torch.int64, device="cpu")


def _senders(received: Tensor) -> tuple[Tensor | float, ...]:
    return received, len(received), received.stride(0), *mean_factors(len(received))
