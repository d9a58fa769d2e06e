"""The quantizer of gradients in CPU kernels: one call to encode, to average or to decode."""

from functools import cached_property
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor

from consensus_opt.compression.cpu import call, is_array
from consensus_opt.compression.gradients.codec import BLOCK, Codec, kernel_arguments, row_bytes
from consensus_opt.compression.parameters.blocks import ADDRESSABLE

SOURCE = Path(__file__).with_suffix(".c")


class CpuCodec(Codec):
    """Calls ``cpu_codec.c``; other dtypes and layouts fall back to the plain operations."""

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
            senders = kernel_arguments(received).values()
            self._call("average", len(received), *senders, residual, message)
        else:
            super().average(received, residual, message)

    def decode(self, received: Tensor, flat: Tensor) -> None:
        if self._is_message(received[0]) and self._holds_runs(flat):
            senders = kernel_arguments(received).values()
            self._call("decode", len(received), *senders, flat, ADDRESSABLE.index(flat.dtype))
            torch.autograd.graph.increment_version(flat)  # as an operation in place does
        else:
            super().decode(received, flat)

    def _holds_runs(self, flat: Tensor) -> bool:
        """Tell whether ``flat`` is a C array in which the kernels stay within bounds."""
        is_whole = flat.dtype in ADDRESSABLE and is_array(flat, flat.dtype, flat.numel())
        return is_whole and self._extent.start >= 0 and self._extent.stop <= len(flat)

    def _is_message(self, message: Tensor) -> bool:
        return is_array(message, torch.uint8, self.rows, row_bytes(self.bits))

    def _are_outputs(self, residual: Tensor, message: Tensor) -> bool:
        return is_array(residual, torch.float32, self.blocks, BLOCK) and self._is_message(message)

    def _call(self, kernel: str, tables: int, *arguments: Tensor | float | None) -> None:
        """Run a kernel. Its scratch space has ``tables`` rows for column factors, and two more."""
        scratch = self._layout.new_empty(tables + 2, self._pitch, dtype=torch.float32)
        call(SOURCE, kernel, self._layout, scratch, *arguments)

    @cached_property
    def _pitch(self) -> int:
        """The length of a row of scratch space: any run's columns fit, and one block more."""
        columns = max((run.columns for run in self.runs), default=0)
        return (columns // BLOCK + 2) * BLOCK

    @cached_property
    def _layout(self) -> Tensor:
        """The struct ``Layout`` of the C source, which ends with a struct ``Run`` for each run.

        The runs are sorted by their start, so that those of one gradient follow each other.
        """
        entries = [[*run, run.width, run.header_rows, *rows] for run, *rows in self._places()]
        numbers = [self.bits, self.column_scales, self.kept_levels, self._pitch, len(entries)]
        return torch.tensor([*chain(numbers, *sorted(entries))], dtype=torch.int64, device="cpu")
