"""`controlled_streaming()` with a fixed size of its messages, so that a step can be timed."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

from consensus_opt import Method, controlled_streaming
from consensus_opt.methods import tuning
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering import Reading, Steering, SteeringState
from consensus_opt.methods.steering_state import Decision


@dataclass(frozen=True)
class _PinnedRule(DefaultRule):
    bits: float
    waits: bool

    def with_level(self, reading: Reading, state: SteeringState, *_: float) -> SteeringState:
        awaited = 1 + self.bits if reading.normalizes else self.bits / tuning.BITS_PER_LEVEL
        return state._replace(level=awaited if self.waits else self.bits)

    def decide(self, reading: Reading, state: SteeringState, may_damp: bool) -> Decision:
        """A mean between whole bits is sent as such, and not rounded up."""
        if self.waits and reading.normalizes and self.bits > 1 and self.bits % 1:
            sizes = reading.part_bytes
            return Decision(1, state.allocation.next(self.bits, reading.energies, sizes, math.inf))
        return super().decide(reading, state, may_damp)


@dataclass(frozen=True)
class Pinned(Steering):
    """Measures and divides its bits as the default control does, but never changes its level."""

    bits: float = 1.0
    waits: bool = False

    @property
    def rule(self) -> DefaultRule:
        return _PinnedRule(
            self.max_bytes, self.max_exchanges, self.tolerance, self.bits, self.waits
        )


def pinned(bits: float, wait: bool, **options: Any) -> Method:
    """Return `controlled_streaming()` at one level."""
    return replace(controlled_streaming(**options), control=Pinned(bits=bits, waits=wait))
