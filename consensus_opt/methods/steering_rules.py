"""The rules of ``controlled_streaming(share=)`` and ``(target=)``, and what all rules share.

A step that blocks repeats an exchange of one bit per parameter, as in Kong et al., "Consensus
Control for Decentralized Deep Learning", ICML 2021. The rule for the level is our own.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Literal

from consensus_opt.methods.link import Link
from consensus_opt.methods.motion import rounded
from consensus_opt.methods.steering_state import Gains, Reading, SteeringState
from consensus_opt.methods.tuning import STEP_SMOOTHING

_FIRST_LEVEL_LOOSE, _FIRST_LEVEL_TIGHT = 0.5, 3.0
"""About where the level settles under a target above one step, as with Adam, and under less."""
_MIN_LEVEL = 1 / 64
"""Each parameter is still sent every 64 steps."""
_LEVEL_GAIN = 0.1
"""With this exponent the level averages over the noise of about ten readings."""
_FAR = 4.0
"""When the distance exceeds this multiple of the target, as after a restart, the level doubles."""
_MAX_STEP_SPIKE = 2.0
"""The peak step size counts only up to this multiple of the current one."""
_BLOCKING_MEAN_GAIN = 1.25
"""With a smaller gain the quantized mean of a shard lags behind, which momentum amplifies."""
_FIRST_OF_TWO_PULLS, _FIRST_OF_MORE_PULLS = 2.2, 2.6
"""The first of several exchanges may pull by more than 2, because the next ones correct it."""
_PROBE_PARTS = 1.5
"""A round of fewer parts is the smallest that there is, and so shows the link's round trip."""
_COARSE_FACTOR = 1.5
"""A compiled step is compiled again only when the size of the weights has changed by so much."""


@dataclass(frozen=True)
class Rule(ABC):
    """Turns readings into a level, and the level into a decision, within the user's limits."""

    max_bytes: int | Literal["link"] | None
    max_exchanges: int
    min_share: float = field(default=0.0, kw_only=True)
    max_share: float = field(default=math.inf, kw_only=True)

    def observe(
        self, reading: Reading, state: SteeringState, parts: int, decay: float
    ) -> SteeringState:
        """Return the state after an exchange, at ``decay`` times the peak learning rate."""
        state = _with_rms(state, reading.norm / math.sqrt(reading.values or 1))
        most = self.max_level(reading, parts)
        if reading.link is not None:
            state = self._with_link(reading, state, parts)
        if reading.link is not None and self.max_bytes == "link":
            if not state.link.is_known:  # until then, steps send one part in the background
                return self.measured(reading, state)._replace(level=None, exchanges=0, made=0)
            most = min(most, self._link_level(reading, state.link, parts))
        if not state.made:
            state = self.with_level(reading, self.measured(reading, state), most, decay)
            state = state._replace(level=min(state.level or 0.0, most))
        if state.made + 1 < state.exchanges:
            return state._replace(made=state.made + 1)
        return self.decide(reading, state._replace(made=0))

    def _link_level(self, reading: Reading, link: Link, parts: int) -> float:
        """Return the highest level that the link allows; at least one part, and ``min_share``."""
        if not reading.exchange_bytes:
            return math.inf
        if awaited := math.floor(link.awaited_bytes / reading.exchange_bytes):
            return 1.0 + awaited
        share = (link.hidden_bytes - reading.spare_bytes) / reading.exchange_bytes
        return min(1.0, max(1 / parts, self.min_share, share))

    def _with_link(self, reading: Reading, state: SteeringState, parts: int) -> SteeringState:
        """Return the state after the link's latest sample.

        A level that the budget has held down moves with that budget. Control alone would raise it
        by a few percent in each step, so each dip of a noisy budget would last.
        """
        assert reading.link is not None
        probe_bytes = _PROBE_PARTS * reading.exchange_bytes / parts + reading.spare_bytes
        link = state.link.after(reading.link, probe_bytes)
        level = state.level
        has_budget = self.max_bytes == "link" and state.link.is_known
        if level and has_budget and self._link_level(reading, state.link, parts) <= level < 1:
            level = min(1.0, self._link_level(reading, link, parts))
        return state._replace(link=link, level=level)

    def measured(self, reading: Reading, state: SteeringState) -> SteeringState:
        """Return the state with the moving averages after the workers' last update."""
        state = state._replace(normalizes=reading.normalizes)
        if reading.step is None:
            return state
        if reading.step:
            state = state._replace(motion=state.motion.after(reading.updates))
        step = STEP_SMOOTHING * state.step + (1 - STEP_SMOOTHING) * reading.step
        weight = STEP_SMOOTHING * state.step_weight + (1 - STEP_SMOOTHING)
        return state._replace(step=step, step_weight=weight, peak_step=max(state.peak_step, step))

    @abstractmethod
    def with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        """Return the state with the level that the next step needs, which may exceed ``most``."""

    def decide(self, reading: Reading, state: SteeringState) -> SteeringState:
        """Return the state in which the next step waits for ``ceil(level - 1)`` exchanges."""
        return state._replace(exchanges=max(0, math.ceil((state.level or 0.0) - 1)), bits=1)

    def gains(self, state: SteeringState, usual_pull: float) -> Gains:
        """Return those of the next exchange. Several exchanges approach as in a binary search."""
        if state.exchanges < 2:
            return Gains(usual_pull, _BLOCKING_MEAN_GAIN if state.exchanges else 1.0)
        first = _FIRST_OF_TWO_PULLS if state.exchanges == 2 else _FIRST_OF_MORE_PULLS
        return Gains(1.0 if state.made else first, _BLOCKING_MEAN_GAIN)

    def max_level(self, reading: Reading, parts: int) -> float:
        """Return the highest level within the limits that are numbers."""
        if not isinstance(self.max_bytes, int) or not reading.exchange_bytes:
            return min(1.0 + self.max_exchanges, self.max_share)
        if self.max_bytes < reading.exchange_bytes:
            _check_smallest_part(self.max_bytes, reading, parts)
            return (self.max_bytes - reading.spare_bytes) / reading.exchange_bytes
        return 1.0 + min(self.max_exchanges, math.floor(self.max_bytes / reading.exchange_bytes))


@dataclass(frozen=True)
class FixedShare(Rule):
    """No control: each step sends this fraction of the model, or waits for so many exchanges."""

    share: float
    wait: bool

    def with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        is_overlapped = self.share <= 1 and not self.wait
        return state._replace(level=self.share if is_overlapped else 1 + math.ceil(self.share))


@dataclass(frozen=True)
class StepTarget(Rule):
    """Holds the distance at a multiple of the norm of a worker's largest recent update."""

    multiple: float

    def with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        if state.level is None:
            return state._replace(level=first_level(is_loose=self.multiple > 1))
        if not reading.step:
            return state
        step = peak_of(state.step / state.step_weight, state.peak_step, decay)
        return toward(self.multiple * step, reading, state, most)


def first_level(is_loose: bool) -> float:
    """Return the level of the first step, before there is a distance to compare."""
    return _FIRST_LEVEL_LOOSE if is_loose else _FIRST_LEVEL_TIGHT


def toward(target: float, reading: Reading, state: SteeringState, most: float) -> SteeringState:
    """Return the state with ``level <- level * (distance / target)^0.1``."""
    assert state.level is not None
    target = max(target, reading.rounding)
    ratio = max(reading.distance / target, 1 / _FAR)
    factor = ratio**_LEVEL_GAIN if ratio <= _FAR else 2.0
    level = max(_MIN_LEVEL, rounded(state.level * factor))
    limited = state.limited + (1 if level > most and ratio > 1 else -1)
    return state._replace(level=level, target=target, limited=max(0, limited))


def peak_of(now: float, peak: float, decay: float) -> float:
    """Return the size of steps at their peak, given that of the current ones.

    The peak is that of the moving average without bias correction: without a warm-up, Adam's
    first steps are three times as large as the later ones. It is limited by what the current steps
    would be at the peak rate, so that a spike of the gradients does not last.
    """
    return min(max(peak, now), _MAX_STEP_SPIKE * now / decay if decay else math.inf)


def _check_smallest_part(max_bytes: int, reading: Reading, parts: int) -> None:
    least = math.ceil(reading.exchange_bytes / parts + reading.spare_bytes)
    if max_bytes < least:
        raise ValueError(
            f"max_bytes is {max_bytes:,}, and the smallest part of this model takes "
            f"{least:,} bytes; write max_bytes={least} or more, or leave it out"
        )


def _with_rms(state: SteeringState, rms: float) -> SteeringState:
    is_near = rms / _COARSE_FACTOR < state.coarse_rms < rms * _COARSE_FACTOR
    return state._replace(rms=rms, coarse_rms=state.coarse_rms if is_near else rms)
