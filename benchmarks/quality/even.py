"""What control is held against: every step waits for the same bits, which all parts get in turn.

All else is as in `controlled_streaming()`, also the damped local step of SGD.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from consensus_opt import Method, controlled_streaming
from consensus_opt.methods.allocation import Allocation
from consensus_opt.methods.steering import Reading, Steering, SteeringState


@dataclass(frozen=True)
class Even(Steering):
    """Sends `bits` a value in each step."""

    bits: float = 1.0

    def _with_level(self, _: Reading, state: SteeringState, *__: float) -> SteeringState:
        return state._replace(level=2.0)

    def _allocate(self, reading: Reading, state: SteeringState) -> Allocation:
        flat = np.ones_like(reading.energies)
        return state.allocation.next(self.bits, flat, reading.part_bytes, math.inf)


def even(bits: float) -> Method:
    """Return the method."""
    return replace(controlled_streaming(), control=Even(bits=bits))
