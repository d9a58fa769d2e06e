"""Cuts a gradient into runs: one for each pair of a sending rank and an owning node.

Each run is sent with the *shifts* (the column scales, as powers of two) of all columns that it
touches. They take as many bytes as one of the run's rows. So in a large job, a matrix is cut into a
grid, whose cells have more rows and fewer columns than contiguous runs would have. Any cut keeps
the quantization blocks whole, and so does not change the result.
"""

import zlib
from functools import cache
from typing import NamedTuple

from consensus_opt.compression.gradients.columns import BLOCK, Run, ceil_div

MIN_ROWS = 16
"""A run has at least so many rows if its matrix does, so that the shifts add at most 1/16."""


class Grid(NamedTuple):
    """The numbers of bands of rows, and of strips of columns, into which a matrix is cut."""

    bands: int
    strips: int


class Partition(NamedTuple):
    """How the gradient with this name is divided among ``ranks`` ranks and ``owners`` nodes.

    Attributes:
        whole: All its values in the bucket.
        grid: None if it is cut into equal contiguous runs.
    """

    name: str
    whole: Run
    ranks: int
    owners: int
    grid: Grid | None

    @property
    def residual_name(self) -> str:
        """The name of its residuals, which tells to which cut they belong."""
        if self.grid is None:
            return self.name
        return f"{self.name} in {self.grid.bands}x{self.grid.strips}"

    def runs(self, rank: int) -> list[Run]:
        """Return the values that this rank sends to each owner; some runs may be empty."""
        turn = zlib.crc32(self.name.encode())  # so that small gradients do not all go to one rank
        shard = (rank + turn) % self.ranks
        if self.grid is None:
            blocks = _part(range(self.whole.blocks), shard, self.ranks)
            parts = (_part(blocks, number, self.owners) for number in range(self.owners))
            runs = [_contiguous(self.whole, each) for each in parts]
        else:
            runs = [Run(0, 0)] * self.owners
            cells = self.grid.bands * self.grid.strips
            for cell in range(shard, cells, self.ranks):
                runs[cell * self.owners // cells] = _cell(self.whole, self.grid, cell)
        first = turn // self.ranks % self.owners
        return runs[first:] + runs[:first]


@cache
def grid_for(size: int, columns: int, most_runs: int) -> Grid | None:
    """Return the grid whose largest cell takes the fewest bytes; None if contiguous runs will do.

    Contiguous runs will do if they have enough rows. They also do if the gradient is a single row,
    because no two runs then send the same shifts.
    """
    if most_runs == 1 or not 0 < columns < size:
        return None
    blocks = ceil_div(size, BLOCK)
    row_blocks = ceil_div(columns, BLOCK)
    most_bands = max(1, blocks // (MIN_ROWS * row_blocks))
    if most_bands >= most_runs:
        return None
    rows = ceil_div(size, columns)
    if columns % BLOCK:
        # Blocks cross the ends of the rows, so there are no strips. With very few rows, a single
        # band would save too little to justify that one node averages all of it.
        return Grid(most_bands, 1) if rows >= MIN_ROWS // 2 else None

    def largest_cell(grid: Grid) -> int:
        return (ceil_div(rows, grid.bands) + 1) * ceil_div(row_blocks, grid.strips)

    counts = range(min(row_blocks, most_runs), 0, -1)  # in a tie, more strips balance better
    grids = (Grid(min(most_bands, most_runs // strips), strips) for strips in counts)
    return min(grids, key=largest_cell)


def _contiguous(whole: Run, blocks: range) -> Run:
    start = min(whole.size, blocks.start * BLOCK)
    stop = min(whole.size, blocks.stop * BLOCK)
    return whole._replace(start=whole.origin + start, length=stop - start)


def _cell(whole: Run, grid: Grid, number: int) -> Run:
    strip, band = divmod(number, grid.bands)
    if grid.strips == 1:
        return _contiguous(whole, _part(range(whole.blocks), band, grid.bands))
    row_starts = _part(range(0, whole.size, whole.columns), band, grid.bands)
    block_starts = _part(range(0, whole.columns, BLOCK), strip, grid.strips)
    width = len(block_starts) * BLOCK
    left = whole.size - row_starts[-1] - block_starts[0]  # a flat shard may end inside a row
    length = (len(row_starts) - 1) * width + max(0, min(width, left))
    start = whole.origin + row_starts[0] + block_starts[0]
    return whole._replace(start=start, length=length, gap=whole.columns - width)


def _part(items: range, number: int, count: int) -> range:
    """Cut the items into ``count`` nearly equal parts, and return one of them."""
    return items[len(items) * number // count : len(items) * (number + 1) // count]
