"""Finds workers whose data differ (non-IID data), from the sketches of their updates.

Noise moves a worker away from the mean in ever new directions. A bias of its data keeps its
direction, also for longer than momentum remembers a gradient.

This module stays for programs that import it. The package's own warning comes from ``_data_skew``,
which compares gradients, and so does not mistake the momentum of shuffled data for a bias.
"""

from __future__ import annotations

import math
from collections import deque

import numpy as np

from consensus_opt._advice import identical_workers
from consensus_opt.topology.mixing_matrix import Matrix

_MIN_LAG, _MEMORIES = 24, 2.5
"""The lag is at least that many steps, and that many times ``1 / (1 - momentum)``."""
_FIRST, _LAST = 1.3, 20
"""Verdicts begin and end when the number of compared steps reaches these multiples of the lag."""
_HEALTHY, _NOISE = 0.25, 0.3
"""The correlation that momentum leaves, and three standard errors of it with two workers."""
_SLOW_MOMENTUM, _HEALTHY_IF_SLOW = 0.97, 0.55
"""Lion has such a momentum, and keeps its sign for ever where the gradient has become 0."""


class Heterogeneity:
    """Correlates the workers' deviations from their mean update with those of a lag before."""

    def __init__(self, momentum: float) -> None:
        self._lag = max(_MIN_LAG, round(_MEMORIES / max(1 - momentum, 0.002)))
        self._past: deque[Matrix] = deque(maxlen=self._lag)
        self._healthy = _HEALTHY if momentum < _SLOW_MOMENTUM else _HEALTHY_IF_SLOW
        self._sum = 0.0
        self._pairs = 0

    def find(self, updates: Matrix) -> float | None:
        """Add a step; return the correlation if it shows a bias."""
        if len(updates) < 2 or self._pairs > _LAST * self._lag:
            return None
        if self._past and self._past[0].shape != updates.shape:
            self._past.clear()
        deviations = updates - updates.mean(0)
        deviations /= np.linalg.norm(deviations) or 1.0
        if len(self._past) == self._lag:
            self._sum += float(np.vdot(deviations, self._past[0]))
            self._pairs += 1
        self._past.append(deviations)
        correlation = self._sum / max(1, self._pairs)
        is_clear = correlation > self._healthy + _NOISE / math.sqrt(len(updates) - 1)
        return correlation if is_clear and self._pairs >= _FIRST * self._lag else None


def warning(correlation: float, step: int) -> str:
    """Return what to tell the user."""
    return (
        f"the workers' data differ: until step {step} each has kept drifting in a direction of its "
        f"own (a correlation of {correlation:.2f}), and the model may end far worse than DDP's. "
        "Shuffle the samples among all nodes, as DistributedSampler(shuffle=True) does. If the "
        f"data cannot move, use {identical_workers()}, which keeps all workers identical"
    )
