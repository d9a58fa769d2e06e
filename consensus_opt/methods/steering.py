"""Consensus control for streamed rounds: send as few bytes as keep the distance at its target.

The target is a multiple of the *step size*: the norm of a worker's local update, smoothed, at its
largest so far. That unit follows the model, the optimizer and the peak learning rate. As the rate
decays, the workers drift less and fewer bytes are needed; the early phase gets the most.

Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021 (repeat the
exchange until the distance is below a target). The unit and the rule for the level are our own.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.errors import integer_field, positive
from consensus_opt.methods import tuning
from consensus_opt.methods.control import Control
from consensus_opt.topology.mixing_matrix import check_limit


class Reading(NamedTuple):
    """What the headers of a streamed round say; the same on all ranks.

    Attributes:
        distance: The consensus distance at which gradients are computed: while the round is in
            flight or, if the step waits for it, before the last update.
        radius: The root mean square of ``||x_m - x_C||``.
        step: The norm of the workers' last update; None if there was none since the last round.
        lag: The norm of ``x_m - r``, for the reference of one-bit messages; 0 if there is none.
        norm: The norm of the parameters.
        rounding: The distance that the precision of the parameters cannot resolve.
        values: The number of parameters.
        exchange_bytes: What a worker sends in an exchange of the whole model.
        spare_bytes: By how much a part can exceed its share of those.
        is_adaptive: Whether the optimizer normalizes its updates, as Adam does.
        workers: Their number.
    """

    distance: float
    radius: float
    step: float | None
    lag: float
    norm: float
    rounding: float
    values: float
    exchange_bytes: float
    spare_bytes: float
    is_adaptive: bool
    workers: int


class SteeringState(NamedTuple):
    """What a streamed method has learned from its readings; the same on all ranks.

    Attributes:
        level: What a step sends: see :class:`Steering`. None before the first reading.
        exchanges: The number of exchanges that a step waits for.
        made: How many of them the current step has made.
        step: The moving average of the updates' norm, without bias correction.
        step_weight: The divisor that corrects that bias.
        peak_step: The largest ``step`` so far.
        target: The distance to hold, in units of the parameters.
        limited: Counts up in steps in which a limit keeps the distance above it, and else down.
        rms: The root mean square of the parameters.
        coarse_rms: The same, held until it has changed by much.
        radius: The last ``Reading.radius`` of a method that pushes; 0 if it is rounding error.
        lag: The usual ``Reading.lag``.
        jumps: A decaying count of the readings that were far above it.
        write_debt: Each write by the script adds some steps to it, and each step pays one off.
    """

    level: float | None = None
    exchanges: int = 0
    made: int = 0
    step: float = 0.0
    step_weight: float = 0.0
    peak_step: float = 0.0
    target: float | None = None
    limited: int = 0
    rms: float = 0.0
    coarse_rms: float = 0.0
    radius: float = 0.0
    lag: float | None = None
    jumps: float = 0.0
    write_debt: int = 0


@dataclass(frozen=True)
class Steering(Control):
    """The control of ``controlled_streaming()``: what a step sends, and whether it waits.

    After each step, ``level <- level * (distance / target)^0.1``. Up to 1, the level is the
    fraction of the model that a step sends in the background. Above 1, the step waits for
    ``ceil(level - 1)`` exchanges of the whole model.

    Attributes:
        target: The consensus distance to hold, as a multiple of the largest local step; None
            chooses it by the kind of optimizer.
        max_bytes: Cap on the payload that a worker sends per step.
        max_exchanges: Maximum number of exchanges that a step waits for; 0 never waits.
        share: Turns control off: each step sends this fraction, or waits for this many exchanges.
        wait: Whether steps wait for that fixed share; above 1 they always do.
    """

    target: float | None = None
    max_bytes: int | None = None
    max_exchanges: int = 4
    share: float | None = None
    wait: bool = False

    def __post_init__(self) -> None:
        for name, example in ("target", 2.4), ("share", 0.25):
            if (value := getattr(self, name)) is not None:
                number = positive(value, name, f"controlled_streaming({name}={example})")
                object.__setattr__(self, name, number)
        if self.max_bytes is not None:
            integer_field(self, "max_bytes", "controlled_streaming(max_bytes=10_000_000)")
        integer_field(self, "max_exchanges", "controlled_streaming(max_exchanges=4)", minimum=0)
        if (self.share or 0) > 1 or self.wait:
            exchanges = math.ceil(self.share or 0)
            check_limit(exchanges, self.max_exchanges, "share", f"write max_exchanges={exchanges}")
        if self.wait and self.share is None:
            raise ValueError(
                "wait is True and share is None, with which control decides when a step waits; "
                "write controlled_streaming(share=1, wait=True), or leave wait out"
            )

    def size(self, state: SteeringState, parts: int) -> int:
        """Return how many of the model's parts the next exchange sends; one before any reading."""
        return max(1, min(parts, math.floor((state.level or 0.0) * parts)))

    def pull(self, state: SteeringState, usual: float) -> float:
        """Return the pull of the next exchange over all workers.

        The first of several overshoots, so that it reaches the values that have moved most; the
        others correct it, as in a binary search.
        """
        if state.exchanges < 2:
            return usual
        if state.made:
            return 1.0
        return tuning.FIRST_OF_TWO_PULLS if state.exchanges == 2 else tuning.FIRST_OF_MORE_PULLS

    def observe(
        self, reading: Reading, state: SteeringState, parts: int, decay: float
    ) -> SteeringState:
        """Return the state after an exchange, at ``decay`` times the peak learning rate.

        Raises:
            ValueError: If ``max_bytes`` does not allow for one of the model's ``parts``.
        """
        state = _with_rms(state, reading.norm / math.sqrt(reading.values or 1))
        if not state.made:
            state = _with_step(state, reading.step)
            state = self._with_level(reading, state, self._max_level(reading, parts), decay)
        if state.made + 1 < state.exchanges:
            return state._replace(made=state.made + 1)
        return state._replace(made=0, exchanges=max(0, math.ceil((state.level or 0.0) - 1)))

    def _with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        level = state.level
        if self.share is not None:
            level = self.share if self.share <= 1 and not self.wait else 1 + math.ceil(self.share)
        elif level is None:
            is_loose = self._multiple(reading) > 1
            level = tuning.FIRST_LEVEL_LOOSE if is_loose else tuning.FIRST_LEVEL_TIGHT
        elif reading.step:
            target = max(self._multiple(reading) * _step_size(state, decay), reading.rounding)
            ratio = max(reading.distance / target, 1 / tuning.FAR)
            factor = ratio**tuning.LEVEL_GAIN if ratio <= tuning.FAR else 2.0
            level = max(tuning.MIN_LEVEL, rounded(level * factor))
            limited = state.limited + (1 if level > most and ratio > 1 else -1)
            state = state._replace(target=target, limited=max(0, limited))
        return state._replace(level=min(level, most))

    def _multiple(self, reading: Reading) -> float:
        """Return the target in step sizes."""
        adaptive = tuning.TARGET_ADAPTIVE if reading.workers > 2 else tuning.TARGET_ADAPTIVE_PAIR
        return self.target or (adaptive if reading.is_adaptive else tuning.TARGET_SGD)

    def _max_level(self, reading: Reading, parts: int) -> float:
        """Return the highest level within ``max_exchanges`` and ``max_bytes``."""
        if self.max_bytes is None or not reading.exchange_bytes:
            return 1 + self.max_exchanges
        if self.max_bytes >= reading.exchange_bytes:
            return 1 + min(self.max_exchanges, self.max_bytes // reading.exchange_bytes)
        least = math.ceil(reading.exchange_bytes / parts + reading.spare_bytes)
        if self.max_bytes < least:
            raise ValueError(
                f"max_bytes is {self.max_bytes:,}, and the smallest part of this model takes "
                f"{least:,} bytes; write max_bytes={least} or more, or leave it out"
            )
        return (self.max_bytes - reading.spare_bytes) / reading.exchange_bytes


def _with_rms(state: SteeringState, rms: float) -> SteeringState:
    is_near = rms / tuning.COARSE_FACTOR < state.coarse_rms < rms * tuning.COARSE_FACTOR
    return state._replace(rms=rms, coarse_rms=state.coarse_rms if is_near else rms)


def _with_step(state: SteeringState, norm: float | None) -> SteeringState:
    if norm is None:
        return state
    keep = tuning.STEP_SMOOTHING
    step = keep * state.step + (1 - keep) * norm
    weight = keep * state.step_weight + (1 - keep)
    return state._replace(step=step, step_weight=weight, peak_step=max(state.peak_step, step))


def _step_size(state: SteeringState, decay: float) -> float:
    """Return the unit of the target.

    The peak is that of the moving average without bias correction: without a warm-up, Adam's
    first steps are three times as large as the later ones. It is limited by what the current steps
    would be at the peak rate, so that a spike of the gradients does not last.
    """
    now = state.step / state.step_weight
    return min(
        max(state.peak_step, now), tuning.MAX_STEP_SPIKE * now / decay if decay else math.inf
    )


def rounded(value: float) -> float:
    """Round to 4 digits, so that decisions do not depend on a math library's last bits."""
    return float(f"{value:.3e}")
