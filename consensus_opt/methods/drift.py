"""The drift: how far the steps between two rounds move a worker from the mean.

    s = mean_m || (x_m - x_A) now - (x_m - x_A) after the last round ||

It contains learning rate, optimizer, batch, period and network, so that a radius in units of it
suits them all. Gaps are not kept: sketches of a sample of the parameters tell their change well
enough.

This unit is ours; DPPF's own radius is in units of the parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from consensus_opt.topology.mixing_matrix import Matrix

_RECENT = 100
_WIDEST = 0.02


class Drift(NamedTuple):
    """Measures s as the mean of a hundred rounds, and keeps the largest.

    Rounds that are yet to come count as 0: where training ends before its loss has settled, a wide
    radius costs accuracy. More than a fiftieth of the parameters' norm does not count: at a large
    learning rate workers that are far apart drift more, and a radius would grow without end.

    A round pushes by the drift that the rounds before it have measured.

    Attributes:
        rows: Sketches of the workers since the last round; None where that is not known.
        recent: The drift of the last rounds.
        largest: The largest drift so far, in units of the parameters.
    """

    rows: Matrix | None = None
    recent: Sequence[float] = ()
    largest: float = 0.0

    def measured(self, before: Matrix, after: Matrix) -> Drift:
        """Return the drift with one more round, from sketches of all workers around that round."""
        if self.rows is None:
            return Drift(after, self.recent, self.largest)
        change = before - self.rows
        norms = np.linalg.norm(change - change.mean(0), axis=1)
        recent = [*self.recent, float(norms.mean())][-_RECENT:]
        widest = _WIDEST * float(np.linalg.norm(after.mean(0)))
        return Drift(after, recent, min(max(self.largest, sum(recent) / _RECENT), widest))
