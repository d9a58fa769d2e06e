"""The methods between which ``auto()`` chooses, and bounds on the times of their steps."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from consensus_opt.methods import Method, recipes
from consensus_opt.methods.auto import MAX_GAP
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.transports.link import Link

LEAD = 1.03
"""Accuracy comes first: a method has to be faster than the safer ones by this factor."""
BACKWARD = 2 / 3
"""The share of a step that is its backward pass; no gradient can be sent before that begins."""
FP32_BYTES = 4
LOW_RANK_SHARE = 1 / 20
"""Of the bytes of fp32. Eight workers sent about this on narrow models (docs/results.md)."""
_LOW_RANK_WORK = 0.1
"""Set: the share of a step that the products of low-rank gradients add, until they are timed."""
_LEAST_TOLERANCE, _MOST_TOLERANCE = 0.25, 4.0


class Conditions(NamedTuple):
    """A job's link, and what a step has to send over it.

    Attributes:
        values: The number of gradient values that a step averages.
        itemsize: The bytes of each before it is compressed.
    """

    link: Link
    workers: int
    values: float
    itemsize: float = FP32_BYTES

    def sent(self, value_bytes: float) -> float:
        """Return the bytes that a worker sends in a step, if each value takes so many."""
        return value_bytes * self.values * 2 * (self.workers - 1) / self.workers


class Candidate(NamedTuple):
    """A method that keeps the workers identical.

    Attributes:
        value_bytes: What a value takes in its messages; None if it compresses nothing.
        work: What it adds to the computation of a step, as a share of that.
    """

    method: Method
    value_bytes: float | None = None
    work: float = 0.0

    @property
    def is_low_rank(self) -> bool:
        return self.method.low_rank is not None

    def size(self, conditions: Conditions) -> float:
        """Return the bytes that a worker sends in a step."""
        return conditions.sent(self.value_bytes or conditions.itemsize)

    def sending(self, conditions: Conditions) -> float:
        """Return the seconds for which those bytes are on the link."""
        return self.size(conditions) / conditions.link.bandwidth

    def bound(self, step: float, conditions: Conditions) -> float:
        """Return the least seconds of a step that computes for so long, if all bytes overlap."""
        until_sent = (1 - BACKWARD) * step + self.sending(conditions)
        return max((1 + self.work) * step, until_sent) + conditions.link.latency


EXACT = Candidate(recipes.quantized_gradients(EXACT_BITS))
QUANTIZED = Candidate(recipes.quantized_gradients(), value_bytes=4.25 / 8)  # with the scales


def tolerance_for(max_gap: float) -> float:
    """Return the factor on control's target, if the gap grows with the distance squared."""
    tolerance = round(math.sqrt(max_gap / MAX_GAP), 2)
    return min(max(tolerance, _LEAST_TOLERANCE), _MOST_TOLERANCE)


def candidates(max_gap: float = MAX_GAP) -> list[Candidate]:
    """Return the methods that a gap allows, the safest first."""
    if not max_gap:
        return [EXACT, QUANTIZED]
    low_rank = recipes.low_rank_gradients(tolerance=tolerance_for(max_gap))
    return [EXACT, QUANTIZED, Candidate(low_rank, LOW_RANK_SHARE * FP32_BYTES, _LOW_RANK_WORK)]


def safest(seconds: Mapping[Candidate, float]) -> Candidate:
    """Return the first of these methods that is nearly as fast as the fastest."""
    fastest = min(seconds.values())
    return next(candidate for candidate, each in seconds.items() if each <= LEAD * fastest)


def by_bounds(allowed: Sequence[Candidate], step: float, conditions: Conditions) -> Candidate:
    """Choose by arithmetic alone."""
    return safest({each: each.bound(step, conditions) for each in allowed})


def for_link(allowed: Sequence[Candidate], link: float, workers: int) -> Candidate:
    """Choose for a link on which an fp32 all-reduce between two nodes takes so many steps."""
    return by_bounds(allowed, 1.0, Conditions(Link(FP32_BYTES / link), workers, values=1))
