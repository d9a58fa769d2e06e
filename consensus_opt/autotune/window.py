"""Sums up the times of a rank's own steps since the last survey. No other rank knows of them."""

import math
from collections import deque
from collections.abc import Iterable
from statistics import fmean, median_low
from typing import NamedTuple

from consensus_opt.rounds.step_timer import Lap

EXPOSED_STEPS = 2
"""A window begins with so many exposed steps. The first may also set up a new method."""
_OUTLIERS = 1 / 6
"""This share of the steps is left out of a mean: the longest, as those with an evaluation."""
_ALARMS = {2: 3.0, 4: 1.5, 32: 1.25}
"""Steps have become slower if the median of so many exceeds their usual time by this factor."""
_STALL = 10
"""A single step suffices if it waits for the time of so many."""


class Timing(NamedTuple):
    """The seconds of a step under one method.

    Attributes:
        seconds: All of them.
        computed: Those in which it computes, which includes the method's own work.
        messages: Those that its messages take, if nothing hides them.
    """

    seconds: float
    computed: float
    messages: float

    @property
    def waited(self) -> float:
        """The seconds that fewer messages could save."""
        return max(0.0, min(self.seconds - self.computed, self.messages))


class Window:
    """The latest steps. Exposed ones show the computation, and the others the pace.

    If a round takes a ``period`` of several steps, only the last of them waits. That is no outlier.
    """

    def __init__(self, period: int = 1) -> None:
        self._period = period
        self._exposed: deque[Lap] = deque(maxlen=EXPOSED_STEPS)
        self._others: deque[Lap] = deque(maxlen=max(_ALARMS))

    def add(self, laps: Iterable[Lap]) -> None:
        for lap in laps:
            (self._exposed if lap.is_exposed else self._others).append(lap)

    def timing(self) -> Timing | None:
        """Return the times of a typical step, or None if no step has been timed."""
        laps = self._others or self._exposed
        if not laps:
            return None
        seconds = self._mean([lap.seconds for lap in laps])
        computed = self._mean([lap.computed for lap in laps])
        computed = min([computed, *(lap.computed for lap in self._exposed)])
        messages = min((lap.waited for lap in self._exposed), default=seconds - computed)
        return Timing(seconds, computed, max(messages, self._mean([lap.waited for lap in laps])))

    def _mean(self, seconds: list[float]) -> float:
        """Return the mean step of the latest whole periods, without the longest of them."""
        size = min(self._period, len(seconds))
        starts = range(len(seconds) % size, len(seconds), size)
        ordered = sorted(fmean(seconds[start : start + size]) for start in starts)
        return fmean(ordered[: max(1, math.floor((1 - _OUTLIERS) * len(ordered)))])

    def is_slower_than(self, seconds: float, cost_of_looking: float = 0.0) -> bool:
        """Tell whether the latest steps have clearly taken longer than that.

        A few slow steps, as after a lost packet, count only once they have lost as many seconds as
        a look at the link would. An exposed step counts as if all its messages had overlapped with
        its computation.
        """
        times = [max(lap.computed, lap.waited) for lap in self._exposed]
        times += [lap.seconds for lap in self._others]
        has_stalled = bool(self._others) and self._others[-1].waited > _STALL * seconds
        is_slow = has_stalled or any(
            len(times) >= steps and median_low(times[-steps:]) > factor * seconds
            for steps, factor in _ALARMS.items()
        )
        lost = sum(max(0.0, each - seconds) for each in times)
        return is_slow and lost >= cost_of_looking
