"""The quantizer of gradients in fused kernels: one launch to encode, to average or to decode.

Before encoding, two more launches find the exponents of the columns.
"""

from collections.abc import Sequence
from importlib import import_module
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.codec import BLOCK, Codec, kernel_arguments
from consensus_opt.compression.gradients.columns import ceil_div
from consensus_opt.compression.gradients.tables import Table
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.fused import OPTIONS

ROWS = 16
"""The number of blocks in the tile of a Triton program; each of its 128 threads has 8 values."""


class _RunEntry(NamedTuple):
    """A run, as the kernels read it; ``kernels.py`` has a constant for each field."""

    start: int
    length: int
    residual: int  # its first row in the residual
    header: int  # the row of a message at which its header begins
    codes: int  # the row at which its blocks begin
    columns: int  # the columns of its gradient, without the gap
    column: int  # the column of its first value
    top: int  # the index of its gradient's top among the exponents
    gap: int


class FusedCodec(Codec):
    """A codec that launches the Triton kernels in ``kernels.py``.

    For a dtype or a layout that the kernels cannot address, it falls back to the plain operations.
    """

    def __post_init__(self, given: Sequence[tuple[int, ...]]) -> None:
        super().__post_init__(given)
        self._no_sums = torch.empty(0, dtype=torch.float64, device=self.device)
        self._runs = _TileTable(self.device)
        self._gradients = _TileTable(self.device)  # the kernel find_exponents has their fields
        self._exponents = 0  # the number of tops and columns in all gradients
        tops: dict[int, int] = {}  # by the gradient's origin; the exponents of its columns follow
        for run, header, codes, residual in self._places():
            if run.columns and run.origin not in tops:
                tops[run.origin] = self._exponents
                self._exponents += 1 + run.columns
                tiles = ceil_div(run.columns, BLOCK) * ceil_div(run.size, run.columns * ROWS)
                self._gradients.add(tiles, (run.origin, run.size, run.columns, tops[run.origin]))
            entry = _RunEntry(
                start=run.start,
                length=run.length,
                residual=residual,
                header=header,
                codes=codes,
                columns=run.columns - run.gap,
                column=(run.start - run.origin) % max(run.columns, 1),
                top=tops.get(run.origin, 0),
                gap=run.gap,
            )
            self._runs.add(ceil_div(run.blocks, ROWS), entry)

    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        if not self._can_address(flat):
            super().encode(flat, residual, message, sums)
            return
        count = self._exponents if self.column_scales or sums is not None else 0
        inputs = _gradients(flat) | {"exponents": flat.new_zeros(count, dtype=torch.int32)}
        if count:
            self._gradients.launch("find_exponents", inputs)
        else:
            self._gradients.on_device()  # a CUDA graph will need it, and cannot make it
        sums = self._no_sums if sums is None else sums
        outputs = {"residual": residual, "message": message, "sums": sums}
        self._launch("encode", **inputs, **outputs, count=len(sums))

    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        self._launch("average", **kernel_arguments(received), residual=residual, message=message)

    def decode(self, received: Tensor, flat: Tensor) -> None:
        if self._can_address(flat):
            self._launch("decode", **kernel_arguments(received), **_gradients(flat))
            torch.autograd.graph.increment_version(flat)  # as an operation in place does
        else:
            super().decode(received, flat)

    def _can_address(self, flat: Tensor) -> bool:
        holds_runs = flat.stride() == (1,) and len(flat) >= self._extent.stop
        return holds_runs and flat.dtype in ADDRESSABLE

    def _launch(self, name: str, **arguments: object) -> None:
        self._runs.launch(name, arguments | {"shifted": int(self.column_scales), "BITS": self.bits})


class _TileTable(Table):
    """A table on the device, in which each program of a kernel looks up its run or its gradient.

    A program works on one tile, and each entry begins with the number of its first tile.
    """

    def __init__(self, device: torch.device) -> None:
        self.entries: list[tuple[int, ...]] = []
        self._tiles = 0
        super().__init__(self.entries, device)

    def add(self, tiles: int, fields: tuple[int, ...]) -> None:
        self.entries.append((self._tiles, *fields))
        self._tiles += tiles

    def launch(self, name: str, arguments: dict[str, object]) -> None:
        if self._tiles:
            table = {"table": self.on_device(), "runs": len(self.entries)}
            launch(name, self._tiles, table | arguments)


def launch(name: str, programs: int, arguments: dict[str, object]) -> None:
    """Run a kernel on the table's device, on its current stream."""
    kernel = getattr(import_module(f"{__package__}.kernels"), name)  # it imports Triton
    with torch.cuda.device_of(arguments["table"]):  # type: ignore[no-untyped-call]
        kernel[(programs,)](**arguments, ROWS=ROWS, **OPTIONS)


def _gradients(flat: Tensor) -> dict[str, object]:
    return {"flat": flat.view(torch.int16), "kind": ADDRESSABLE.index(flat.dtype)}
