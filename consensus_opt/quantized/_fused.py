"""The quantizer of gradients in fused kernels: one launch to encode, to average or to decode.

Before encoding, two more launches find the exponents of the columns.
"""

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
from consensus_opt.transports.tensors import is_capturing, start_copy_to_device

ROWS = 16
"""The blocks of a program, which has 128 threads: 8 values for each."""


class FusedCodec(Codec):
    """Launches ``_kernels.py``, and leaves to the plain operations what those cannot address.

    All results have the bits of the plain operations, but for the payload of a decoded NaN and for
    ``sums``, which are added in no fixed order. They take two more launches unless they are fp64.
    """

    def __init__(
        self,
        bits: int,
        runs: Sequence[tuple[int, ...]],
        device: torch.device,
        column_scales: bool = False,
    ) -> None:
        super().__init__(bits, runs, device, column_scales)
        self._device = device
        self._runs, self._gradients = _Table(device), _Table(device)
        self._stop = self._exponents = block = row = 0
        tops: dict[int, int] = {}
        for run in self.runs:
            start, length, columns, origin, size = run
            if columns and origin not in tops:
                tops[origin], self._exponents = self._exponents, self._exponents + 1 + columns
                tiles = -(-columns // BLOCK) * -(-size // (columns * ROWS))
                self._gradients.add(tiles, origin, size, columns, tops[origin])
            codes = row + column_scales * run.header_rows
            of_columns = columns, (start - origin) % max(columns, 1), tops.get(origin, 0)
            self._runs.add(-(-run.blocks // ROWS), start, length, block, row, codes, *of_columns)
            self._stop = max(self._stop, start + length, origin + size)
            block, row = block + run.blocks, codes + run.blocks
        self._no_sums = torch.empty(0, dtype=torch.float64, device=device)

    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        if not self._can_address(flat):
            super().encode(flat, residual, message, sums)
        elif sums is None or (sums.dtype == torch.float64 and sums.is_contiguous()):
            count = self._exponents if self.column_scales or sums is not None else 0
            inputs = _gradients(flat) | {"exponents": flat.new_zeros(count, dtype=torch.int32)}
            if count:
                self._gradients.launch("find_exponents", inputs)
            else:
                self._gradients.copy()  # a CUDA graph will need it, and cannot make it
            sums = self._no_sums if sums is None else sums
            outputs = {"residual": residual, "message": message, "sums": sums}
            self._launch("encode", **inputs, **outputs, count=len(sums))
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
        self._runs.launch(name, arguments | {"shifted": int(self.column_scales), "BITS": self.bits})


class _Table:
    """What the programs of a kernel work on; each entry begins with its first tile."""

    def __init__(self, device: torch.device) -> None:
        self.entries: list[tuple[int, ...]] = []
        self._tiles = 0
        self._device = device
        self._copies: dict[object, Tensor] = {}

    def add(self, tiles: int, *fields: int) -> None:
        self.entries.append((self._tiles, *fields))
        self._tiles += tiles

    def launch(self, name: str, arguments: dict[str, Any]) -> None:
        if self._tiles:
            table = {"table": self.copy(), "runs": len(self.entries)}
            launch(name, self._tiles, table | arguments)

    def copy(self) -> Tensor:
        """Each stream has its own copy, so none reads one that is unwritten or has been freed."""
        stream = torch.get_device_module(self._device).current_stream(self._device)
        if is_capturing(self._device):  # a capture begins when all copies are written
            stream = next(iter(self._copies))
        if stream not in self._copies:
            entries = np.array(self.entries, np.int64)
            self._copies[stream] = start_copy_to_device(entries, self._device)
        return self._copies[stream]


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
