"""Times a rank's own steps, and notices when they change. No other rank knows of these times."""

from __future__ import annotations

import time
from collections import deque
from statistics import median

_WINDOW = 5
"""Medians of so many steps ignore two slow ones, such as those with an evaluation."""


class Pace:
    """The latest steps since the start, or since the last survey.

    Attributes:
        steps: Their number.
    """

    def __init__(self, step: float | None = None) -> None:
        self.steps = 0
        self._surveyed_step = step
        self._first_period: float | None = None
        self._ended: float | None = None
        self._waited = 0.0
        self._all_waits = 0.0
        self._periods: deque[float] = deque(maxlen=_WINDOW)
        self._computed: deque[float] = deque(maxlen=_WINDOW)

    def add_wait(self, seconds: float) -> None:
        """Count time that the present step has lost to communication."""
        self._waited += seconds
        self._all_waits += seconds

    def end_step(self, now: float | None = None) -> None:
        """End a step. The first one has no known beginning, and so is not timed."""
        now = time.perf_counter() if now is None else now
        if self._ended is not None:
            period = now - self._ended
            self._periods.append(period)
            self._computed.append(max(period - self._waited, period / 1000))
        if self._first_period is None and len(self._periods) == _WINDOW:
            self._first_period = median(self._periods)
        self.steps += 1
        self._ended = now
        self._waited = 0.0

    @property
    def step(self) -> float:
        """The seconds that a step computes; 0 if none was timed.

        Of the first few steps only the fastest counts, because most of them may have compiled.
        """
        if len(self._computed) < _WINDOW or self._surveyed_step is None:
            return min(self._computed, default=0.0)
        return median(self._computed)

    @property
    def steps_waited(self) -> float:
        """All waiting so far, in units of a step."""
        return self._all_waits / self.step if self.step else 0.0

    @property
    def change(self) -> float:
        """The factor, at least 1, by which steps or their waits have become longer or shorter."""
        if self._first_period is None or not self._surveyed_step:
            return 1.0
        ratios = median(self._periods) / self._first_period, self.step / self._surveyed_step
        return max(max(ratio, 1 / ratio) for ratio in ratios)
