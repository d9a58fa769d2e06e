"""How the steps of a controlled training divide among a few fixed levels, which can be timed.

Control changes the share of the model that a step sends, so the first steps of a training do not
tell its time. The decisions do not depend on the link, so those of a run without one count.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from consensus_opt import Method, RoundRecord, controlled_streaming
from consensus_opt.methods import tuning
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering import Reading, Steering, SteeringState
from consensus_opt.methods.steering_state import Decision

Level = dict[str, Any]
"""The `bits` that a step sends for a value, on average, and whether it has to `wait`."""
IN_BACKGROUND = (1 / 16, 1 / 4, 1 / 2, 0.51, 1)
"""Above a half a round has one step in place of two, so the time of a step jumps there."""
AWAITED = (0.3, 1, 2, 4)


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


def count(records: Sequence[RoundRecord]) -> list[tuple[Level, float]]:
    """Return the steps at each level; a step between two levels is divided between them.

    A step's time is convex in its bits, so that this errs toward slower steps.
    """
    found: Counter[tuple[bool, float]] = Counter()
    for record in records:
        levels = AWAITED if record.is_awaited else IN_BACKGROUND
        for bits, weight in _neighbours(record.bits, levels):
            found[record.is_awaited, bits] += weight
    return [
        ({"bits": bits, "wait": wait}, round(steps, 1))
        for (wait, bits), steps in sorted(found.items())
        if round(steps, 1)
    ]


def _neighbours(bits: float, levels: Sequence[float]) -> Iterator[tuple[float, float]]:
    if bits <= levels[0]:
        yield levels[0], 1
    else:
        above = bisect_left(levels, bits)
        low, high = levels[above - 1 : above + 1]
        weight = (bits - low) / (high - low)
        yield from ((low, 1 - weight), (high, weight))
