"""Consensus control for streamed rounds: send as few bytes as keep the distance at its target.

The default target is a multiple of the mean's *stride* (``motion.py``), and ``target=`` one of the
*step size*, the norm of a worker's local update. Both units follow the model, the optimizer and the
learning rate, and count near their peak: as the rate decays, fewer bytes are needed.

Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021 (repeat the
exchange until the distance is below a target). Damped local steps: Xu & Huang, "Detached Error
Feedback", ICML 2022. The units and the rule for the level are our own.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from consensus_opt.errors import integer_field, positive, switch_fields
from consensus_opt.methods import tuning
from consensus_opt.methods.allocation import Allocation
from consensus_opt.methods.control import Control
from consensus_opt.methods.motion import Motion, rounded
from consensus_opt.topology.mixing_matrix import Matrix, check_limit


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
        normalizes: Whether the optimizer normalizes its updates, as Adam does.
        workers: Their number.
        is_gossip: Whether they average over a graph.
        updates: The sketches of their last updates; no row for a worker without one.
        energies: For each of the parts that get bits, the mean square of those updates.
        part_bytes: For each of these parts, its share of ``exchange_bytes``.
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
    normalizes: bool
    workers: int
    is_gossip: bool
    updates: Matrix
    energies: Matrix
    part_bytes: Matrix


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
        normalizes: The last ``Reading.normalizes``, under the default target.
        motion: How the mean moves.
        allocation: The bits in each exchange that the next step waits for.
        is_damped: Whether that step leaves a part of its update to the outer rate.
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
    normalizes: bool | None = None
    motion: Motion = Motion()
    allocation: Allocation = Allocation()
    is_damped: bool = False

    @property
    def outer_rate(self) -> float:
        """The factor by which the next local step is shorter than the mean's move."""
        return tuning.OUTER_RATE if self.is_damped else 1.0


@dataclass(frozen=True)
class Steering(Control):
    """The control of ``controlled_streaming()``: what a step sends, and whether it waits.

    After each step, ``level <- level * (distance / target)^0.1``. Up to 1, the level is the
    fraction of the model that a step sends in the background. Above 1, the step waits for one
    message with ``ceil(level - 1)`` bits a value. With SGD it has ``level / 4`` bits on average,
    and most go to the parts with the largest updates. Over a graph, and with ``target`` or
    ``share``, the step waits for ``ceil(level - 1)`` exchanges instead.

    Attributes:
        target: The consensus distance to hold, as a multiple of the largest local step; None
            derives it from how the workers' mean moves.
        max_bytes: Cap on the payload that a worker sends per step.
        max_exchanges: The most that a step waits for, in exchanges of one bit; 0 never waits.
        share: Turns control off: each step sends this fraction, or waits for this many exchanges.
        wait: Whether steps wait for that fixed share; above 1 they always do.
        tolerance: A factor on the default target.
    """

    target: float | None = None
    max_bytes: int | None = None
    max_exchanges: int = 4
    share: float | None = None
    wait: bool = False
    tolerance: float = 1.0

    def __post_init__(self) -> None:
        for name, example in ("target", 2.4), ("share", 0.25), ("tolerance", 2):
            if (value := getattr(self, name)) is not None or name == "tolerance":
                number = positive(value, name, f"controlled_streaming({name}={example})")
                object.__setattr__(self, name, number)
        switch_fields(self, "wait")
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
        if self.tolerance != 1 and not self.is_automatic:
            other = "share" if self.target is None else "target"
            raise ValueError(
                f"tolerance is {self.tolerance:g}, a factor on the default target, which {other}= "
                f"replaces; write controlled_streaming(tolerance={self.tolerance:g}) alone"
            )

    @property
    def is_automatic(self) -> bool:
        """Whether the target, and how the optimizer is served, follow from measurements."""
        return self.target is None and self.share is None

    def size(self, state: SteeringState, parts: int) -> int:
        """Return how many of the model's parts the next exchange sends; one before any reading."""
        bits = state.allocation.bits
        share = 1 - bits.count(0) / len(bits) if bits else state.level or 0.0
        return max(1, min(parts, math.floor(share * parts)))

    def gains(self, state: SteeringState, usual: float) -> tuple[float, float]:
        """Return the pull of the next exchange over all workers, and the gain of a shard's mean.

        Both keep up with values that momentum drives in one direction. The first of several
        exchanges overshoots more, and the others correct it, as in a binary search.
        """
        if self.is_automatic and state.exchanges < 2:
            pull = state.motion.between(min(usual, tuning.PULL_WITHOUT_MOMENTUM), usual)
            return pull, state.motion.between(1.0, tuning.MEAN_GAIN)
        if state.exchanges < 2:
            return usual, tuning.AWAITED_MEAN_GAIN if state.exchanges else 1.0
        first = tuning.FIRST_OF_TWO_PULLS if state.exchanges == 2 else tuning.FIRST_OF_MORE_PULLS
        return 1.0 if state.made else first, tuning.AWAITED_MEAN_GAIN

    def observe(
        self, reading: Reading, state: SteeringState, parts: int, decay: float, may_damp: bool
    ) -> SteeringState:
        """Return the state after an exchange, at ``decay`` times the peak learning rate.

        Raises:
            ValueError: If ``max_bytes`` does not allow for one of the model's ``parts``.
        """
        state = _with_rms(state, reading.norm / math.sqrt(reading.values or 1))
        if not state.made:
            state = _with_step(state, reading.step)
            if self.is_automatic and reading.step:
                motion = state.motion.after(reading.updates, state.outer_rate, reading.normalizes)
                state = state._replace(motion=motion)
            state = self._with_level(reading, state, self._max_level(reading, parts), decay)
        if state.made + 1 < state.exchanges:
            return state._replace(made=state.made + 1)
        exchanges = max(0, math.ceil((state.level or 0.0) - 1))
        state = state._replace(made=0, exchanges=exchanges, is_damped=False)
        if self.is_automatic:
            state = state._replace(normalizes=reading.normalizes)
        if not (exchanges and self.is_automatic) or reading.is_gossip:
            return state._replace(allocation=Allocation())
        allocation = self._allocate(reading, state)
        # A run that was saved under another rule first goes on undamped, so its mean does not lag.
        is_measured = state.motion.weight >= tuning.MEASURED * state.step_weight
        is_damped = may_damp and is_measured and not reading.normalizes
        return state._replace(exchanges=1, allocation=allocation, is_damped=is_damped)

    def _allocate(self, reading: Reading, state: SteeringState) -> Allocation:
        if reading.normalizes:  # its updates are even
            return Allocation.even(min(state.exchanges, tuning.MAX_BITS))
        cap = min(self.max_exchanges * reading.exchange_bytes, self.max_bytes or math.inf)
        mean = tuning.BITS_PER_LEVEL * (state.level or 0.0)
        return state.allocation.next(mean, reading.energies, reading.part_bytes, cap)

    def _with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        level = state.level
        if self.share is not None:
            level = self.share if self.share <= 1 and not self.wait else 1 + math.ceil(self.share)
        elif level is None:
            is_loose = reading.normalizes if self.target is None else self.target > 1
            level = tuning.FIRST_LEVEL_LOOSE if is_loose else tuning.FIRST_LEVEL_TIGHT
        elif reading.step and (state.motion.weight or not self.is_automatic):
            target = max(self._target(reading, state, decay), reading.rounding)
            ratio = max(reading.distance / target, 1 / tuning.FAR)
            factor = ratio**tuning.LEVEL_GAIN if ratio <= tuning.FAR else 2.0
            level = max(tuning.MIN_LEVEL, rounded(level * factor))
            limited = state.limited + (1 if level > most and ratio > 1 else -1)
            state = state._replace(target=target, limited=max(0, limited))
        return state._replace(level=min(level, most))

    def _target(self, reading: Reading, state: SteeringState, decay: float) -> float:
        if self.target is not None:
            now = state.step / state.step_weight
            return self.target * _peak(now, state.peak_step, decay)
        now = state.motion.stride / state.motion.weight
        peak = _peak(now, state.motion.peak_stride, decay)
        multiple = tuning.TARGET_SGD
        if reading.normalizes:
            multiple = float(
                np.interp(state.motion.persistence, tuning.PERSISTENCES, tuning.TARGETS)
            )
            multiple *= tuning.PAIR if reading.workers == 2 else 1
        if (state.level or 0) > tuning.AWAITED_LEVEL and not reading.is_gossip:
            multiple *= tuning.AWAITED_TARGET
        return rounded(self.tolerance * multiple * peak * (now / peak) ** tuning.TARGET_DECAY)

    def is_capped_by_bytes(self, reading: Reading) -> bool:
        """Tell whether ``max_bytes`` is the tighter of the two limits."""
        return (self.max_bytes or math.inf) < max(1, self.max_exchanges) * reading.exchange_bytes

    def _max_level(self, reading: Reading, parts: int) -> float:
        """Return the highest level within ``max_exchanges`` and ``max_bytes``."""
        is_one_message = self.is_automatic and not reading.is_gossip
        most: float = min(self.max_exchanges, tuning.MAX_BITS if is_one_message else math.inf)
        in_background = 1.0
        if self.max_bytes is not None and reading.exchange_bytes:
            most = min(most, self.max_bytes / reading.exchange_bytes)
            if self.max_bytes < reading.exchange_bytes:
                _check_smallest_part(self.max_bytes, reading, parts)
                in_background = (self.max_bytes - reading.spare_bytes) / reading.exchange_bytes
        if is_one_message and not reading.normalizes and most > tuning.BITS_PER_LEVEL:
            return most / tuning.BITS_PER_LEVEL
        return in_background + math.floor(most)


def _check_smallest_part(max_bytes: int, reading: Reading, parts: int) -> None:
    least = math.ceil(reading.exchange_bytes / parts + reading.spare_bytes)
    if max_bytes < least:
        raise ValueError(
            f"max_bytes is {max_bytes:,}, and the smallest part of this model takes "
            f"{least:,} bytes; write max_bytes={least} or more, or leave it out"
        )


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


def _peak(now: float, peak: float, decay: float) -> float:
    """Return the size of steps at their peak, given that of the current ones.

    The peak is that of the moving average without bias correction: without a warm-up, Adam's
    first steps are three times as large as the later ones. It is limited by what the current steps
    would be at the peak rate, so that a spike of the gradients does not last.
    """
    return min(max(peak, now), tuning.MAX_STEP_SPIKE * now / decay if decay else math.inf)
