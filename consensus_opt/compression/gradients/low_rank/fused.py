"""The operations of ``products.py`` on a GPU, each in one or two launches for all matrices."""

from collections.abc import Callable, Sequence
from importlib import import_module
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.columns import ceil_div
from consensus_opt.compression.gradients.low_rank.bases import Bases
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.tables import Table
from consensus_opt.compression.parameters.blocks import ADDRESSABLE

BAND, STRIDE = 32, 64
"""A program of ``take`` has so many rows or columns, and goes along them in such strides."""
TILE = {"TILE_ROWS": 64, "TILE_COLUMNS": 64}
_LEAST_RANK = 16
"""Triton multiplies no thinner matrices."""


class _Entry(NamedTuple):
    """A matrix, as the kernels read it; ``kernels.py`` has a constant for each field."""

    residual: int
    offset: int
    start: int
    rank: int
    height: int
    width: int
    first_row: int
    first_column: int

    @classmethod
    def of(cls, matrix: Matrix) -> _Entry:
        _, height, width = matrix.residual.shape
        addresses = matrix.residual.data_ptr(), matrix.offset.data_ptr()
        places = matrix.rows.start, matrix.columns.start
        return cls(*addresses, matrix.start, matrix.rank, height, width, *places)


class _Grid:
    """A table in which each program looks up its matrix; a matrix has ``tiles`` programs."""

    def __init__(self, matrices: Sequence[Matrix], tiles: Callable[[_Entry], int]) -> None:
        entries = list(map(_Entry.of, matrices))
        *firsts, self._programs = accumulate(map(tiles, entries), initial=0)
        rows = [(first, *entry) for first, entry in zip(firsts, entries, strict=True)]
        self._table = Table(rows, matrices[0].residual.device)
        self._count = len(entries)

    def launch(self, name: str, **arguments: Any) -> None:
        table = self._table.on_device()
        launch(name, self._programs, table, self._count, **arguments)


class FusedProducts(Products):
    """Launches ``kernels.py``, for one worker and the dtypes in ``ADDRESSABLE``."""

    def __init__(self, matrices: Sequence[Matrix]) -> None:
        super().__init__(matrices)
        self._rank = _padded_rank(max(each.rank for each in matrices))
        self._rows = _Grid(matrices, lambda each: ceil_div(each.height, BAND))
        self._columns = _Grid(matrices, lambda each: ceil_div(each.width, BAND))
        self._tiles = _Grid(matrices, _count_tiles)

    def take(self, flat: Tensor, bases: Bases, factors: Tensor) -> None:
        arguments = self._arguments(flat, bases, factors)
        arguments |= {"projectors": bases.projectors, "BAND": BAND, "STRIDE": STRIDE}
        self._rows.launch("take", **arguments, OF_COLUMNS=0)
        self._columns.launch("take", **arguments, OF_COLUMNS=1)

    def expand(self, factors: Tensor, bases: Bases, flat: Tensor) -> None:
        self._tiles.launch("expand", **self._arguments(flat, bases, factors), **TILE)
        torch.autograd.graph.increment_version(flat)  # as an operation in place does

    def look_ahead(self, kept: Tensor, reach: Tensor, smoothing: float) -> None:
        kind = ADDRESSABLE.index(self.matrices[0].offset.dtype)
        factors = {"kept": kept.contiguous(), "reach": reach.contiguous()}
        self._tiles.launch("look_ahead", kind=kind, smoothing=smoothing, **factors, **TILE)

    def _arguments(self, flat: Tensor, bases: Bases, factors: Tensor) -> dict[str, Any]:
        return {
            "flat": flat.view(torch.int16),
            "kind": ADDRESSABLE.index(flat.dtype),
            "vectors": bases.vectors,
            "scales": bases.scales,
            "factors": factors,
            "length": factors.shape[-1],
            "RANK": self._rank,
        }


def fused_eliminate(grams: Tensor) -> Tensor:
    """Return what ``bases.eliminate`` returns."""
    count, rank, _ = grams.shape
    weights = torch.empty_like(grams)
    size = _padded_rank(rank)
    launch("eliminate", count, grams, weights, rank, RANK=size, num_warps=max(1, size // 8))
    return weights


def launch(name: str, programs: int, first: Tensor, *others: Any, **keywords: Any) -> None:
    """Run a kernel on the device of its first argument, on the current stream."""
    kernel = getattr(import_module(f"{__package__}.kernels"), name)  # it imports Triton
    with torch.cuda.device_of(first):  # type: ignore[no-untyped-call]
        kernel[(programs,)](first, *others, **keywords, enable_fp_fusion=False)


def _count_tiles(entry: _Entry) -> int:
    return ceil_div(entry.height, TILE["TILE_ROWS"]) * ceil_div(entry.width, TILE["TILE_COLUMNS"])


def _padded_rank(rank: int) -> int:
    return max(_LEAST_RANK, 1 << (rank - 1).bit_length())
