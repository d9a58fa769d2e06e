"""Computes and looks up the column scales of a message in plain operations.

A bucket of a large job has thousands of runs. Tables of indices let one operation serve them all.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.gradients.columns import BLOCK, MAX_EXPONENT, MAX_SHIFT, Header, Run
from consensus_opt.compression.gradients.tables import Table


class _Cycle(NamedTuple):
    """``BLOCK`` indices, of which the i-th is ``base + (first + i) % period``."""

    base: int
    first: int
    period: int


class ColumnShifts:
    """Computes the shifts of the columns of some runs, at least one of which must have columns."""

    def __init__(self, runs: Sequence[Run], device: torch.device) -> None:
        self._gradients = {run.origin: run for run in runs if run.width}  # one run of each gradient
        columns = [run.columns for run in self._gradients.values()]
        bases = dict(zip(self._gradients, accumulate(columns, initial=0), strict=False))
        rows = [
            _Cycle(bases[run.origin], run.start - run.origin + row * BLOCK, run.columns)
            for run in runs
            for row in range(run.header_rows)
        ]
        self._rows = Table(rows, device)
        self._gradient_of_column = Table(np.arange(len(columns)).repeat(columns), device)
        self.tables = [self._rows, self._gradient_of_column]

    def header(self, flat: Tensor) -> Header:
        """Return the column scales of the gradients in ``flat``."""
        extremes = [_extremes(flat, run) for run in self._gradients.values()]
        highest, lowest = map(torch.cat, zip(*extremes, strict=True))
        largest = torch.maximum(highest, lowest.neg_())
        exponents = (largest.float().view(torch.int32) >> 23 & 0xFF).clamp_(max=MAX_EXPONENT)
        gradients = self._gradient_of_column.on_device()
        tops = exponents.new_zeros(len(extremes)).scatter_reduce_(0, gradients, exponents, "amax")
        columns = _indices(self._rows)
        of_rows = tops[gradients[columns[:, :1]]]
        return Header((of_rows - exponents[columns]).clamp_(max=MAX_SHIFT), of_rows)


class ColumnFactors:
    """Finds the factor ``2^-shift`` of each value of some runs.

    Each run's factors are repeated cyclically for the length of one more block. So the factors of
    any block are a *window* of ``BLOCK`` consecutive values, which needs no modulo to be read.
    """

    def __init__(self, runs: Sequence[Run], device: torch.device) -> None:
        rows = [_Cycle(0, 0, 1)]  # the shift 0, for runs without columns
        starts = []
        base = 1
        for run in runs:
            offsets = np.arange(0, run.length, BLOCK)
            if run.width:
                starts.append(len(rows) * BLOCK + offsets % run.width)
                rows += [_Cycle(base, row * BLOCK, run.width) for row in range(run.header_rows + 1)]
                base += run.header_rows * BLOCK
            else:
                starts.append(np.zeros_like(offsets))
        self._rows = Table(rows, device)
        self._starts = Table(np.concatenate(starts), device)
        self.tables = [self._rows, self._starts]

    def windows(self, header: Header) -> Tensor:
        """Return a view of all windows. The header may have a leading axis of senders."""
        shifts = pad(header.shifts.flatten(-2), (1, 0))
        bits = (127 - shifts) << 23  # the exponent field of an fp32 number
        factors = bits.view(torch.float32).index_select(-1, _indices(self._rows).flatten())
        return factors.unfold(-1, BLOCK, 1)

    def of_blocks(self, windows: Tensor, blocks: slice) -> Tensor:
        """Return the factor of each value in these blocks, given the result of ``windows``."""
        return windows[..., self._starts.on_device()[blocks], :].contiguous()


def _indices(cycles: Table) -> Tensor:
    """Return a row of indices for each ``_Cycle`` in the table."""
    base, first, period = cycles.on_device().unsqueeze(2).unbind(1)
    counted = first + torch.arange(BLOCK, device=first.device)
    return counted.remainder_(period).add_(base)


def _extremes(flat: Tensor, run: Run) -> tuple[Tensor, Tensor]:
    """Return the highest and the lowest value in each column of a run's gradient."""
    gradient = flat[run.origin : run.origin + run.size]
    if run.columns == run.size:
        return gradient, gradient
    whole = run.size - run.size % run.columns
    rows = gradient[:whole].view(-1, run.columns)
    rest = gradient[whole:]
    highest = rows.amax(0)
    if len(rest):
        highest[: len(rest)] = torch.maximum(highest[: len(rest)], rest.abs())
    return highest, rows.amin(0)
