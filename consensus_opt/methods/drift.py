"""The drift: how far the steps between two rounds move a worker from the mean.

    s = mean_m || (x_m - x_A) now - (x_m - x_A) after the last round ||

It reflects the learning rate, optimizer, batch size, period and model, so a radius in units of the
drift needs no tuning for them. The differences ``x_m - x_A`` are not stored: their change is
estimated from sketches of a sample of the parameters.

This unit is ours; DPPF's own radius is in units of the parameters.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from consensus_opt.topology.mixing_matrix import Matrix

_RECENT = 100
_CAP = 0.02


class Drift(NamedTuple):
    """Measures s as the mean of a hundred rounds, and keeps the largest.

    In the first hundred rounds the missing ones count as 0: if training ends before its loss has
    converged, a large radius costs accuracy. The drift is capped at 2 % of the parameters' norm: at
    a large learning rate, workers that are far apart drift more, and the radius would diverge.
    A round's push uses the drift measured up to the previous round.

    Attributes:
        rows: Sketches of the workers after the last round; None if unknown.
        recent: The drift of the last rounds.
        largest: The largest drift so far, in units of the parameters.
    """

    rows: Matrix | None = None
    recent: Sequence[float] = ()
    largest: float = 0.0

    def measured(self, before: Matrix, after: Matrix) -> Drift:
        """Return the drift updated with all workers' sketches before and after one more round."""
        if self.rows is None or self.rows.shape != before.shape:
            return Drift(after, self.recent, self.largest)
        return self._with(before - self.rows, float(np.linalg.norm(after.mean(0))), after)

    def after_step(self, updates: Matrix, norm: float, ends_period: bool) -> Drift:
        """Return the drift of streamed rounds, whose ``rows`` add up the sketches of updates."""
        rows = self.rows
        change = updates if rows is None or rows.shape != updates.shape else rows + updates
        return self._with(change, norm, None) if ends_period else self._replace(rows=change)

    def _with(self, change: Matrix, norm: float, rows: Matrix | None) -> Drift:
        norms = np.linalg.norm(change - change.mean(0), axis=1)
        recent = [*self.recent, float(norms.mean())][-_RECENT:]
        return Drift(rows, recent, min(max(self.largest, sum(recent) / _RECENT), _CAP * norm))
