"""`controlled_streaming()` with a fixed size of its messages, so that a step can be timed."""

import math
from dataclasses import dataclass, replace
from typing import Any

from consensus_opt import Method, controlled_streaming
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.steering_state import Reading, SteeringState


@dataclass(frozen=True)
class _PinnedRule(DefaultRule):
    bits: float
    waits: bool

    def with_level(self, reading: Reading, state: SteeringState, *_: float) -> SteeringState:
        return state._replace(level=1 + self.bits if self.waits else self.bits)


@dataclass(frozen=True)
class Pinned(Steering):
    """Measures as the default control does, but never changes its level."""

    bits: float = 1.0
    waits: bool = False

    def size(self, state: SteeringState, parts: int) -> int:
        """A mean between whole bits is sent as the next whole number, for a part of the model."""
        return max(1, math.floor(parts * self.bits / math.ceil(self.bits)))

    @property
    def rule(self) -> DefaultRule:
        return _PinnedRule(
            self.max_bytes, self.max_exchanges, self.tolerance, self.bits, self.waits
        )


def pinned(bits: float, wait: bool, **options: Any) -> Method:
    """Return `controlled_streaming()` at one level."""
    return replace(controlled_streaming(**options), control=Pinned(bits=bits, waits=wait))
