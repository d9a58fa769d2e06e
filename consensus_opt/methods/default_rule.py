"""The rule of ``controlled_streaming()`` without ``target`` and ``share``.

Its target is a multiple of the mean's effective step length (``motion.py``). A step that blocks
sends one message of several bits per parameter; over a graph it repeats the exchange instead.

All parameters have one bit rate, and each worker takes its whole step. Fewer bits for some tensors,
or a damped local step, would save bytes with SGD, but they can make a loss spike much larger.
"""

import math
from dataclasses import dataclass

from consensus_opt.methods import tuning
from consensus_opt.methods.motion import rounded
from consensus_opt.methods.steering_rules import Rule, first_level, peak_of, toward
from consensus_opt.methods.steering_state import Gains, Reading, SteeringState


@dataclass(frozen=True)
class DefaultRule(Rule):
    """Derives the target from how the workers' mean moves; ``tolerance`` is a factor on it."""

    tolerance: float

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

    def decide(self, reading: Reading, state: SteeringState) -> SteeringState:
        """Let the next step block for one message of ``ceil(level - 1)`` bits per parameter.

        Over a graph it blocks for as many exchanges of one bit, as under the other rules.
        """
        repeated = super().decide(reading, state)
        if not repeated.exchanges or reading.is_gossip:
            return repeated
        return repeated._replace(exchanges=1, bits=repeated.exchanges)

    def gains(self, state: SteeringState, usual_pull: float) -> Gains:
        """Return those of the next exchange: the more momentum there is, the larger they are."""
        if state.exchanges >= 2:  # the state was saved under another rule
            return super().gains(state, usual_pull)
        pull = state.motion.between(min(usual_pull, 1.0), usual_pull)
        return Gains(pull, mean_gain=max(1.0, pull))

    def max_level(self, reading: Reading, parts: int) -> float:
        allowed = super().max_level(reading, parts)
        return allowed if reading.is_gossip else min(allowed, 1.0 + tuning.MAX_BITS)


def blocking_factor(reading: Reading, state: SteeringState) -> float:
    """Return the target of blocking steps, divided by that of overlapped ones.

    An adaptive optimizer with momentum gains little from a second bit, which doubles the wait. So
    the factor rises to its square as the level approaches 2, where that bit would be sent.
    """
    highest = state.motion.between(1, 2) if reading.normalizes and not reading.is_gossip else 1
    return math.pow(tuning.BLOCKING_TARGET, max(1, min(state.level or 1, highest)))
