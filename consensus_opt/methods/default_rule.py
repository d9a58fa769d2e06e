"""The rule of ``controlled_streaming()`` without ``target`` and ``share``, which may improve.

Its target is a multiple of the mean's effective step length (``motion.py``). A step that blocks
sends one message of several bits per parameter; over a graph it repeats the exchange instead.

Source of the damped local step: Xu & Huang, "Detached Error Feedback", ICML 2022.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from consensus_opt.methods import tuning
from consensus_opt.methods.allocation import Allocation
from consensus_opt.methods.motion import rounded
from consensus_opt.methods.steering_rules import Rule, first_level, peak_of, toward
from consensus_opt.methods.steering_state import Decision, Gains, Reading, SteeringState


@dataclass(frozen=True)
class DefaultRule(Rule):
    """Derives the target from how the workers' mean moves; ``tolerance`` is a factor on it."""

    tolerance: float
    measures_motion = True

    def measured(self, reading: Reading, state: SteeringState) -> SteeringState:
        state = super().measured(reading, state)._replace(normalizes=reading.normalizes)
        if not reading.step:
            return state
        motion = state.motion.after(reading.updates, state.outer_rate)
        return state._replace(motion=motion)

    def with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        if state.level is None:
            return state._replace(level=first_level(is_loose=reading.normalizes))
        if not (reading.step and state.motion.weight):
            return state
        target = self.target(reading, state, decay)
        # Overlapped bytes are cheap and blocking is dear, so blocking has a looser target. Between
        # the two targets, a step sends the whole model in the background.
        blocking = rounded(blocking_factor(reading, state) * target)
        is_too_far = reading.distance > max(blocking, reading.rounding)
        if state.level > 1 or (state.level >= min(1, most) and is_too_far):
            return toward(blocking, reading, state, most)
        state = toward(target, reading, state, math.inf)
        return state._replace(level=min(1.0, state.level or 0.0))

    def target(self, reading: Reading, state: SteeringState, decay: float) -> float:
        """Return the distance that overlapped steps hold, at ``decay`` times the peak rate."""
        now = state.motion.stride / state.motion.weight
        peak = peak_of(now, state.motion.peak_stride, decay)
        multiple = tuning.TARGET_OVER_GRAPH if reading.is_gossip else tuning.TARGET
        return rounded(self.tolerance * multiple * peak * (now / peak) ** tuning.TARGET_DECAY)

    def decide(self, reading: Reading, state: SteeringState, may_damp: bool) -> Decision:
        """Return what the level means.

        With an adaptive optimizer, whose updates are even, each parameter gets ``ceil(level - 1)``
        bits. With SGD the parameters get ``level / 4`` bits on average, and most of them go to the
        parts with the largest updates.
        """
        repeated = super().decide(reading, state, may_damp)
        if not repeated.exchanges or reading.is_gossip:
            return repeated
        if reading.normalizes:
            return Decision(1, Allocation.even(min(repeated.exchanges, tuning.MAX_BITS)))
        # A run that was saved under another rule first goes on undamped, so its mean does not lag.
        is_measured = state.motion.weight >= tuning.MEASURED * state.step_weight
        cap = min(self.max_exchanges * reading.exchange_bytes, self.max_bytes or math.inf)
        mean = tuning.BITS_PER_LEVEL * (state.level or 0.0)
        allocation = state.allocation.next(mean, reading.energies, reading.part_bytes, cap)
        return Decision(1, allocation, is_damped=may_damp and is_measured)

    def gains(self, state: SteeringState, usual_pull: float) -> Gains:
        """Return those of the next exchange: the more momentum there is, the larger they are."""
        if state.exchanges >= 2:  # the state was saved under another rule
            return super().gains(state, usual_pull)
        pull = state.motion.between(min(usual_pull, 1.0), usual_pull)
        return Gains(pull, mean_gain=max(1.0, pull))

    def max_level(self, reading: Reading, parts: int) -> float:
        with_even_bits = super().max_level(reading, parts)
        bits = self.max_bits(reading)
        if reading.is_gossip or reading.normalizes or bits <= tuning.BITS_PER_LEVEL:
            return with_even_bits
        return bits / tuning.BITS_PER_LEVEL

    def max_bits(self, reading: Reading) -> float:
        return min(super().max_bits(reading), math.inf if reading.is_gossip else tuning.MAX_BITS)


def blocking_factor(reading: Reading, state: SteeringState) -> float:
    """Return the target of blocking steps, divided by that of overlapped ones.

    An adaptive optimizer with momentum gains little from a second bit, which doubles the wait. So
    the factor rises to its square as the level approaches 2, where that bit would be sent.
    """
    highest = state.motion.between(1, 2) if reading.normalizes and not reading.is_gossip else 1
    return math.pow(tuning.BLOCKING_TARGET, max(1, min(state.level or 1, highest)))
