"""``bases.py``, ``products.py`` and ``shifts.py`` on a GPU, where a launch serves all matrices."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, lru_cache
from importlib import import_module
from itertools import accumulate, count
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.columns import ceil_div
from consensus_opt.compression.gradients.low_rank.bases import FACTOR_LEVELS, Bases
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.low_rank.shifts import Shifts
from consensus_opt.compression.gradients.low_rank.sides import padded
from consensus_opt.compression.gradients.tables import Table
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.factors import LEVELS

# The sizes of the kernels' tiles, with Triton's options. A sweep goes along a band of rows or
# columns of a matrix, and has its sizes for each padded rank.
ROW_SWEEPS = {
    16: {"BAND": 32, "STRIDE": 64},
    32: {"BAND": 32, "STRIDE": 64},
    64: {"BAND": 32, "STRIDE": 64},
    128: {"BAND": 32, "STRIDE": 32},
}
COLUMN_SWEEPS = {
    16: {"BAND": 32, "STRIDE": 64},
    32: {"BAND": 32, "STRIDE": 64},
    64: {"BAND": 32, "STRIDE": 64},
    128: {"BAND": 32, "STRIDE": 32},
}
VECTORS = {"BLOCK": 16, "PLACES": 256}
EXPAND = {"BLOCK": 16, "ROWS": 64, "COLUMNS": 64}
LOOK_AHEAD = {"ROWS": 16, "COLUMNS": 128}
SHIFT = {"VALUES": 2048}
_ALIGN = 4
"""A thread loads this many values at once, if all rows begin at multiples of this number."""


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
    """A launch grid, with a table in which each Triton program looks up the entry it works on.

    ``tiles(entry)`` is the number of programs for an entry.
    """

    def __init__[Entry: tuple[int, ...]](
        self,
        entries: Sequence[Entry],
        tiles: Callable[[Entry], int],
        device: torch.device,
        **constants: int,
    ) -> None:
        *firsts, self._programs = accumulate(map(tiles, entries), initial=0)
        rows = [(first, *entry) for first, entry in zip(firsts, entries, strict=True)]
        self._table = Table(rows, device)
        self._count = len(entries)
        self._constants = constants

    def launch(self, name: str, *arguments: Any, **constants: int) -> None:
        table = self._table.on_device()
        launch(name, self._programs, table, self._count, *arguments, **self._constants, **constants)


class FusedBases(Bases):
    """``Bases`` that are computed by the Triton kernels in ``basis_kernels.py``.

    Attributes:
        integers: The vectors without their scales, in fp16.
    """

    def _arrange(self) -> None:
        sides = self._sides
        entries = [
            (sides.starts[2 * number + side], size, rank)
            for number, rank in enumerate(self._ranks)
            for side, size in enumerate(sides.shapes[number])
            if rank
        ]
        places, padded_rank = VECTORS["PLACES"], _padded_rank(max(self._ranks))
        warps = max(1, padded_rank // 8)
        self._tiles = _Grid(
            entries, lambda each: ceil_div(each[1], places), sides.device, **VECTORS
        )
        self._whole = _Grid(entries, lambda _: 1, sides.device, RANK=padded_rank, num_warps=warps)
        self.integers = torch.zeros_like(self.vectors, dtype=torch.float16)
        self._latest = torch.empty_like(self.squares)
        self._spare_squares = self.squares.clone()

        self._most = ceil_div(max(self._ranks), 16) * 16
        vectors = len(entries) * self._most
        self._digits = self.integers.new_empty(2 * vectors * self._most)
        self._units = self.squares.new_empty(2 * vectors)
        self._sums = self.squares.new_empty((self._most + 8) * vectors, dtype=torch.int32)
        self._grams, largest, wide = self._sums.tensor_split([self._most * vectors, -6 * vectors])
        self._largest = largest.view(2, -1).unbind()
        *self._lengths, self._totals = wide.view(torch.int64).view(3, -1).unbind()

    def _follow(self, factors: Tensor) -> None:
        def run(name: str, *arguments: Any) -> None:
            self._tiles.launch(name, *arguments, self._most, self._sides.length)

        integers, combined = self.integers, self.projectors  # until the last kernel
        largest, lengths, sizes = self._largest, self._lengths, (self._latest, self._totals)
        self._sums.zero_()
        run("find_largest", factors, largest[0])
        run("round_vectors", factors, largest[0], float(FACTOR_LEVELS), integers, lengths[0])
        run("find_grams", integers, self.scales, self._grams, *sizes)
        self._whole.launch("eliminate", self._grams, self._digits, self._units, self._most)
        run("combine", integers, self._digits, self._units, combined, largest[1])
        run("round_vectors", combined, largest[1], float(LEVELS), integers, lengths[1])
        self._spare_squares, self.squares = self.squares, self._spare_squares
        outputs = self.squares, self.scales, self.vectors, self.projectors
        run("write_bases", integers, lengths[1], self._signs, *sizes, self._spare_squares, *outputs)


class FusedProducts(Products):
    """``Products`` that are computed by the Triton kernels in ``kernels.py``.

    They need a single worker in the process, ``FusedBases``, and a dtype in ``ADDRESSABLE``.
    """

    def __init__(self, matrices: Sequence[Matrix]) -> None:
        super().__init__(matrices)
        entries, device = list(map(_Entry.of, matrices)), matrices[0].residual.device
        self._most = max(entry.rank for entry in entries)
        rank = _padded_rank(self._most)
        align = _alignment(number for entry in entries for number in (entry.start, entry.width))

        def sweeps(size: Callable[[_Entry], int], tile: dict[str, int]) -> _Grid:
            def bands(entry: _Entry) -> int:
                return ceil_div(size(entry), tile["BAND"])

            longest_first = sorted(
                entries, key=lambda entry: size(entry) / (entry.height * entry.width)
            )
            return _Grid(longest_first, bands, device, ALIGN=align, RANK=rank, **tile)

        def tiles(tile: dict[str, int]) -> _Grid:
            def of_matrix(entry: _Entry) -> int:
                return ceil_div(entry.height, tile["ROWS"]) * ceil_div(entry.width, tile["COLUMNS"])

            return _Grid(entries, of_matrix, device, ALIGN=align, **tile)

        self._rows = sweeps(lambda entry: entry.height, ROW_SWEEPS[rank])
        self._columns = sweeps(lambda entry: entry.width, COLUMN_SWEEPS[rank])
        self._places = _Grid(entries, _tiles_of_places, device, **VECTORS)
        self._expanded, self._followed = tiles(EXPAND), tiles(LOOK_AHEAD)

    def take(self, flat: Tensor, bases: Bases, factors: Tensor) -> None:
        shared = bases.projectors, bases.vectors, bases.scales, factors, factors.shape[-1]
        self._rows.launch("take_rows", flat.view(torch.int16), *shared, KIND=_kind(flat))
        self._columns.launch("take_columns", *shared)

    def expand(self, factors: Tensor, bases: Bases, flat: Tensor) -> None:
        assert isinstance(bases, FusedBases)
        length = factors.shape[-1]
        codes = bases.integers.new_empty(self._most, length)
        rounded = bases.scales, codes, torch.empty_like(bases.scales), length
        self._places.launch("round_factors", factors, *rounded)
        arguments = flat.view(torch.int16), bases.integers, *rounded
        self._expanded.launch("expand", *arguments, KIND=_kind(flat))
        torch.autograd.graph.increment_version(flat)  # as an operation in place does

    def look_ahead(self, kept: Tensor, reach: Tensor, smoothing: float) -> None:
        arguments = kept.contiguous(), reach.contiguous(), smoothing
        self._followed.launch("look_ahead", *arguments, KIND=_kind(self.matrices[0].offset))


class FusedShifts(Shifts):
    """Saves and shifts the weights in one launch, unless there are gaps between their values."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self._turns = count(1)
        self._last_turn = torch.zeros(1, dtype=torch.int64, device=device)
        self._grid = lru_cache(2)(_grid_of_weights)  # for a forward pass, and for a backward pass

    def subtract(
        self, weights: Sequence[Tensor], offsets: Sequence[Tensor | None], undo: ExitStack
    ) -> Tensor:
        if not all(map(Tensor.is_contiguous, weights)):
            return super().subtract(weights, offsets, undo)
        sizes = tuple(map(Tensor.numel, weights))
        saved = weights[0].new_empty(sum(sizes))
        of_offsets = tuple(0 if each is None else each.data_ptr() for each in offsets)
        arguments = saved.view(torch.int16), self._last_turn, next(self._turns)

        def run(restores: bool) -> None:
            addresses = tuple(map(Tensor.data_ptr, weights))
            grid = self._grid(addresses, of_offsets, sizes, saved.dtype, self._device)
            grid.launch("shift", *arguments, RESTORES=restores, KIND=_kind(saved))

        undo.callback(run, restores=True)
        run(restores=False)
        return saved


def _grid_of_weights(
    weights: tuple[int, ...],
    offsets: tuple[int, ...],
    sizes: tuple[int, ...],
    dtype: torch.dtype,
    device: torch.device,
) -> _Grid:
    entries = list(zip(weights, offsets, accumulate(sizes[:-1], initial=0), sizes, strict=True))
    align = _alignment([*sizes, *(address // dtype.itemsize for address in weights)])
    values = SHIFT["VALUES"]
    return _Grid(entries, lambda each: ceil_div(each[-1], values), device, ALIGN=align, **SHIFT)


def launch(name: str, programs: int, first: Tensor, *others: Any, **keywords: Any) -> None:
    """Run a kernel on the device of its first argument, on the current stream."""
    with torch.cuda.device_of(first):  # type: ignore[no-untyped-call]
        kernel_named(name)[(programs,)](first, *others, **keywords, enable_fp_fusion=False)


@cache
def kernel_named(name: str) -> Any:
    """Return a kernel of either module; the first call imports Triton."""
    modules = (import_module(f"{__package__}.{each}") for each in ("kernels", "basis_kernels"))
    return next(getattr(module, name) for module in modules if hasattr(module, name))


def _kind(values: Tensor) -> int:
    return ADDRESSABLE.index(values.dtype)


def _alignment(numbers: Iterable[int]) -> int:
    return 1 if any(each % _ALIGN for each in numbers) else _ALIGN


def _tiles_of_places(entry: _Entry) -> int:
    return ceil_div(padded(entry.height) + padded(entry.width), VECTORS["PLACES"])


def _padded_rank(rank: int) -> int:
    return min(each for each in ROW_SWEEPS if each >= rank)
