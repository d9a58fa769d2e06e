"""What control is held against: every step waits for the same bits, which all parts get in turn.

All else is as in `controlled_streaming()`, also the damped local step of SGD.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from consensus_opt import Method, controlled_streaming
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.steering_state import Decision, Reading, SteeringState


@dataclass(frozen=True)
class _EvenRule(DefaultRule):
    bits: float

    def decide(self, reading: Reading, state: SteeringState, may_damp: bool) -> Decision:
        blocking = super().decide(reading, state, may_damp)
        flat = np.ones_like(reading.energies)
        allocation = state.allocation.next(self.bits, flat, reading.part_bytes, math.inf)
        return blocking._replace(allocation=allocation)

    def with_level(self, _: Reading, state: SteeringState, *__: float) -> SteeringState:
        return state._replace(level=2.0)


@dataclass(frozen=True)
class Even(Steering):
    """Sends `bits` a value in each step."""

    bits: float = 1.0

    @property
    def rule(self) -> DefaultRule:
        return _EvenRule(self.max_bytes, self.max_exchanges, self.tolerance, self.bits)


def even(bits: float) -> Method:
    """Return the method."""
    return replace(controlled_streaming(), control=Even(bits=bits))
