"""Chooses the method from the times of the passes. It reads no clock and sends no message.

All ranks give it the same numbers, and so they choose alike (contract C3).

1. After two timed passes it probes the link, and chooses by the lower bounds on the step times.
2. It times a *window* of passes, which is the *trial* of the present method. From then on that
   method is rated by its measured time, and each untried method by the best that it could achieve.
   So a method is tried at most once, and only if it may be better.
3. Once the present method is the best, the job has *settled*. It probes again if passes wait longer
   than usual, and otherwise at long intervals. Only if the link has clearly changed does it forget
   the trials and begin anew.
"""

import math
from collections.abc import Callable, Sequence
from statistics import fmean, median_low
from typing import NamedTuple

from consensus_opt.gradient_sync.auto.candidates import (
    EXACT,
    QUANTIZED,
    Candidate,
    Conditions,
    safest,
)
from consensus_opt.gradient_sync.checker import PassTimes

_FIRST_PASSES = 2
_WINDOW, _SHORTEST_WINDOW = 12, 3
"""The number of passes in a window. The smaller number suffices if the passes mostly wait."""
_OUTLIERS = 1 / 4
"""The share of a window's passes that its mean omits: the longest, which may include evaluation."""
_NOISE = 0.25
"""Extra waiting of up to this share of a pass is taken for noise. The value is set by hand."""
_PATIENCE, _MOST_PATIENCE = 3, 24
"""The link is probed once the extra waiting adds up to the time of this many passes.

Each such probe doubles the number, up to the second value, unless the link has changed.
"""
_FALLEN, _CHANGED = 1.5, 3.0
"""The factors by which the link must differ to count as changed; they are set by hand.

The first applies to a slower link when passes wait unusually long, and the second otherwise.
"""
_AMPLE = 0.25
"""All links count as equal on which the exact all-reduce takes at most this share of a pass."""
_CROSSINGS = 4
"""Waiting for this many latencies is normal: a pass has two phases, and each announces receives."""
_SHORTEST_PAUSE, _LONGEST_PAUSE = 64, 512
"""Bounds on the passes between two routine probes, which otherwise equal the passes so far."""
_PROBES_IN_A_PAUSE = 100
"""Routine probes are also at least this many probe durations apart; each takes many round trips."""


class Probed(NamedTuple):
    """What a probe has found, and the seconds that it has taken."""

    conditions: Conditions
    seconds: float


class _Watch:
    """Follows the passes of a job that has settled, and tells when to probe the link."""

    def __init__(self, usual: PassTimes, patience: int, probe_seconds: float) -> None:
        pause = min(max(usual.number, _SHORTEST_PAUSE), _LONGEST_PAUSE)
        self.usual = usual
        self.due = usual.number + max(pause, _PROBES_IN_A_PAUSE * probe_seconds / usual.seconds)
        self._limit = patience * usual.seconds + probe_seconds
        self._lost = 0.0

    def is_alarmed_by(self, times: PassTimes) -> bool:
        """Add a pass's unusual waiting to the total, and tell whether that calls for a probe.

        One pass alone, as with a lost packet, never suffices.
        """
        excess = times.waiting - self.usual.waiting - _NOISE * self.usual.seconds
        self._lost = max(0.0, self._lost + min(excess, self._limit / 2))
        return self._lost >= self._limit


class Chooser:
    """Chooses among the ``allowed`` methods, which are listed with the safest first.

    ``probe`` measures the link. It is collective, and gives all ranks the same result.

    Attributes:
        present: The method of the coming passes. A job begins with the method that sends least.
        conditions: The link and the sizes that hold for the trials; None before the first probe.
        step: The shortest computation of a pass under these conditions, in seconds.
        trials: The typical times of a pass, for each method tried under these conditions.
    """

    def __init__(self, allowed: Sequence[Candidate], probe: Callable[[], Probed]) -> None:
        self.present = allowed[-1]
        self.conditions: Conditions | None = None
        self.step = math.inf
        self.trials: dict[Candidate, PassTimes] = {}
        self._allowed = allowed
        self._probe = probe
        self._probe_seconds = 0.0
        self._patience = _PATIENCE
        self._counted = 0  # the number of the last pass that needs no further look
        self._window: list[PassTimes] = []
        self._watch: _Watch | None = None

    def after_pass(self, passes: int, times: PassTimes) -> bool:
        """Take in the times of a pass, and tell whether ``present`` is a new choice to announce.

        ``passes`` is the number of passes that have ended. ``times`` may be those of an earlier
        pass, because they reach the other ranks with a delay.
        """
        if times.number <= self._counted:
            return False
        self._counted = times.number
        is_first = self.conditions is None
        if self._watch is not None:
            self._follow(self._watch, times)
            may_change = self._watch is None
        else:
            self._add_to_window(times)
            may_change = not self._window
        if self.conditions is None or not may_change:
            return False
        chosen = safest({each: self._estimate(each, self.conditions) for each in self._allowed})
        if chosen is self.present:
            return is_first
        self.present = chosen
        self._counted = (
            passes + 1
        )  # the first pass of a method is slowed by its setup, and is ignored
        self._watch = None
        return True

    def _add_to_window(self, times: PassTimes) -> None:
        self._window.append(times)
        if self.conditions is None and len(self._window) == _FIRST_PASSES:
            self._begin(self._measure(), min(each.busy for each in self._window))
        elif self.conditions is not None and self._is_window_over():
            self._end_window(self.conditions)

    def _measure(self) -> Conditions:
        conditions, self._probe_seconds = self._probe()
        return conditions

    def _begin(self, conditions: Conditions, step: float) -> None:
        """Forget all that was measured under other conditions."""
        self.conditions = conditions
        self.step = step
        self.trials = {}
        self._window = []
        self._patience = _PATIENCE

    # ------------------------------------------------------------------ a trial

    def _is_window_over(self) -> bool:
        """Tell whether the window has enough passes to rate the present method.

        Low-rank gradients always get a whole window, because their first passes send 4 bits.
        """
        window = self._window
        mostly_wait = median_low(each.waiting - each.busy for each in window) > 0
        may_end_early = mostly_wait and not self.present.is_low_rank
        return len(window) >= (_SHORTEST_WINDOW if may_end_early else _WINDOW)

    def _end_window(self, conditions: Conditions) -> None:
        """Record the window as a trial, unless its waiting reveals that the link has changed."""
        times = _typical(self._window)
        self._window = []
        most = (QUANTIZED if self.present.is_low_rank else self.present).sending(conditions)
        explained = _FALLEN * most + _CROSSINGS * conditions.link.latency + _NOISE * times.busy
        if times.waiting > explained and self._has_link_changed(times.busy, _FALLEN):
            return
        if self.present not in self.trials:
            self.trials[self.present] = times
            self.step = min(self.step, times.busy)
        self._watch = _Watch(times, self._patience, self._probe_seconds)

    def _estimate(self, candidate: Candidate, conditions: Conditions) -> float:
        """Return the seconds of a method's pass: as measured, or else the best that it can be."""
        sending = candidate.sending(conditions)
        bound = candidate.bound(self.step, conditions)
        trial = self.trials.get(candidate)
        if trial is not None and candidate.is_low_rank:  # control is yet to lower its bytes
            saved = QUANTIZED.sending(conditions) - sending
            return max(bound, _without(trial, saved, conditions))
        if trial is not None:
            return trial.seconds
        hopes = (
            _without(times, other.sending(conditions) - sending, conditions)
            + candidate.work * self.step
            for other, times in self.trials.items()
            if other.sending(conditions) > sending
        )
        return max([bound, *hopes])

    # ------------------------------------------------------------------ a job that has settled

    def _follow(self, watch: _Watch, times: PassTimes) -> None:
        """Probe the link if that is due; after that, a new window shows what is usual now."""
        is_alarmed = watch.is_alarmed_by(times) and self.present is not self._allowed[-1]
        if not (is_alarmed or times.number >= watch.due):
            return
        self._watch = None
        if is_alarmed:
            self._patience = min(2 * self._patience, _MOST_PATIENCE)
        self._has_link_changed(watch.usual.busy, _FALLEN if is_alarmed else _CHANGED)

    def _has_link_changed(self, busy: float, fallen: float) -> bool:
        """Probe the link, and tell whether it has changed; if so, forget all trials.

        It has changed if it is slower by the factor ``fallen``, or faster by ``_CHANGED``, relative
        to a pass that computes for ``busy`` seconds.
        """
        assert self.conditions is not None
        trial = self.trials.get(self.present)
        before = _slowness(self.conditions, trial.busy if trial else busy)
        conditions = self._measure()
        now = _slowness(conditions, busy)
        has_changed = now > fallen * before or before > _CHANGED * now
        if has_changed:
            self._begin(conditions, busy)
        return has_changed


def _typical(window: Sequence[PassTimes]) -> PassTimes:
    """Return the mean times of the passes that are no outliers, with the number of the last."""
    ordered = sorted(window, key=lambda each: each.seconds)
    kept = ordered[: math.floor((1 - _OUTLIERS) * len(ordered))]
    busy, waiting = fmean(each.busy for each in kept), fmean(each.waiting for each in kept)
    return PassTimes(window[-1].number, busy, waiting)


def _without(times: PassTimes, sending: float, conditions: Conditions) -> float:
    """Return the least seconds of a pass with these times, if it saved ``sending`` seconds."""
    return times.busy + max(times.waiting - sending, min(times.waiting, conditions.link.latency))


def _slowness(conditions: Conditions, busy: float) -> float:
    """Return the time of an exact all-reduce in units of ``busy``, but at least ``_AMPLE``."""
    return max(_AMPLE, EXACT.sending(conditions) / busy)
