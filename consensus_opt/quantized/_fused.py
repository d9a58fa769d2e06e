"""The quantizer of gradients in fused kernels: one launch to encode, to average or to decode."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor

from consensus_opt.quantized._codec import BLOCK, Codec, mean_factors
from consensus_opt.transports.compressors.blocks import ADDRESSABLE
from consensus_opt.transports.compressors.fused import OPTIONS
from consensus_opt.transports.tensors import start_copy_to_device

ROWS = 16
"""The blocks of a program, which has 128 threads: 8 values for each."""


class FusedCodec(Codec):
    """Launches ``_kernels.py``, and leaves to the plain operations what those cannot address.

    All results have the bits of the plain operations, but for the payload of a decoded NaN and for
    ``sums``, which are added in no fixed order. They take two more launches unless they are fp64.
    """

    def __init__(self, bits: int, runs: Sequence[tuple[int, int]], device: torch.device) -> None:
        super().__init__(bits, runs, device)
        self._device = device
        self._tiles = self._stop = row = 0
        entries = []
        for start, length in runs:
            if length:
                entries.append((self._tiles, row, start, length))
                self._tiles += -(-length // (ROWS * BLOCK))
                self._stop = max(self._stop, start + length)
                row += -(-length // BLOCK)
        self._entries = np.array(entries, np.int64)
        self._tables: dict[object, Tensor] = {}
        self._no_sums = torch.empty(0, dtype=torch.float64, device=device)

    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        if not self._can_address(flat):
            super().encode(flat, residual, message, sums)
        elif sums is None or (sums.dtype == torch.float64 and sums.is_contiguous()):
            sums = self._no_sums if sums is None else sums
            outputs = {"residual": residual, "message": message, "sums": sums}
            self._launch("encode", **_gradients(flat), **outputs, count=len(sums))
        else:  # in fp32, the share of one tile would be lost in a large sum
            self.encode(flat, residual, message, own := sums.new_zeros(2, dtype=torch.float64))
            sums.add_(own)

    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        self._launch("average", **_messages(received), residual=residual, message=message)

    def decode(self, received: Tensor, flat: Tensor) -> None:
        if self._can_address(flat):
            self._launch("decode", **_messages(received), **_gradients(flat))
            torch.autograd.graph.increment_version(flat)  # as an operation in place does
        else:
            super().decode(received, flat)

    def _can_address(self, flat: Tensor) -> bool:
        return flat.dtype in ADDRESSABLE and flat.stride() == (1,) and len(flat) >= self._stop

    def _launch(self, name: str, **arguments: Any) -> None:
        if self.rows:
            layout = {"table": self._table(), "runs": len(self._entries), "BITS": self.bits}
            launch(name, self._tiles, layout | arguments)

    def _table(self) -> Tensor:
        """Each stream has its own copy, so none reads one that is unwritten or has been freed."""
        stream = torch.get_device_module(self._device).current_stream(self._device)
        if stream not in self._tables:
            self._tables[stream] = start_copy_to_device(self._entries, self._device)
        return self._tables[stream]


def launch(name: str, programs: int, arguments: dict[str, Any]) -> None:
    """Run a kernel on the table's device, on its current stream."""
    kernel = getattr(import_module(f"{__package__}._kernels"), name)  # it imports Triton
    with torch.cuda.device_of(arguments["table"]):  # type: ignore[no-untyped-call]
        kernel[(programs,)](**arguments, ROWS=ROWS, **OPTIONS)


def _gradients(flat: Tensor) -> dict[str, Any]:
    return {"flat": flat.view(torch.int16), "kind": ADDRESSABLE.index(flat.dtype)}


def _messages(received: Tensor) -> dict[str, Any]:
    before, after = mean_factors(len(received))
    layout = {"received": received, "senders": len(received), "stride": received.stride(0)}
    return layout | {"before": before, "after": after}
