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
"""The bytes of low-rank gradients, as a share of the bytes of fp32.

Eight workers sent about this share on narrow models (docs/results.md).
"""
_LOW_RANK_WORK = 0.1
"""The share of a step that low-rank products are assumed to add, until a trial times them."""
_LEAST_TOLERANCE, _MOST_TOLERANCE = 0.25, 4.0


class Conditions(NamedTuple):
    """A job's link, and what a step has to send over it.

    Attributes:
        values: The number of gradient values that a step averages.
        itemsize: The bytes of each value before it is compressed.
    """

    link: Link
    workers: int
    values: float
    itemsize: float = FP32_BYTES

    def sent(self, value_bytes: float) -> float:
        """Return the bytes that a worker sends in a step, if each value takes ``value_bytes``."""
        return value_bytes * self.values * 2 * (self.workers - 1) / self.workers


class Candidate(NamedTuple):
    """A method that keeps the workers identical.

    Attributes:
        value_bytes: The bytes of one value in its messages; None if it compresses nothing.
        work: The computation that it adds to a step, as a share of the step's computation.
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
        """Return the seconds that the link needs for the bytes of one step."""
        return self.size(conditions) / conditions.link.bandwidth

    def bound(self, step: float, conditions: Conditions) -> float:
        """Return a lower bound on the seconds of a step that computes for ``step`` seconds.

        It assumes that sending begins with the backward pass, and overlaps it perfectly.
        """
        until_sent = (1 - BACKWARD) * step + self.sending(conditions)
        return max((1 + self.work) * step, until_sent) + conditions.link.latency


EXACT = Candidate(recipes.quantized_gradients(EXACT_BITS))
QUANTIZED = Candidate(recipes.quantized_gradients(), value_bytes=4.25 / 8)  # with the scales


def tolerance_for(max_gap: float) -> float:
    """Return the ``tolerance`` of low-rank gradients for the ``max_gap`` of ``auto()``.

    It assumes that the gap in loss grows with the square of the consensus distance.
    """
    tolerance = round(math.sqrt(max_gap / MAX_GAP), 2)
    return min(max(tolerance, _LEAST_TOLERANCE), _MOST_TOLERANCE)


def candidates(max_gap: float = MAX_GAP) -> list[Candidate]:
    """Return the candidates, the safest first; a ``max_gap`` of 0 rules out low rank."""
    if not max_gap:
        return [EXACT, QUANTIZED]
    low_rank = recipes.low_rank_gradients(tolerance=tolerance_for(max_gap))
    return [EXACT, QUANTIZED, Candidate(low_rank, LOW_RANK_SHARE * FP32_BYTES, _LOW_RANK_WORK)]


def safest(seconds: Mapping[Candidate, float]) -> Candidate:
    """Return the first candidate whose step is within ``LEAD`` of the fastest candidate's."""
    fastest = min(seconds.values())
    return next(candidate for candidate, duration in seconds.items() if duration <= LEAD * fastest)


def by_bounds(allowed: Sequence[Candidate], step: float, conditions: Conditions) -> Candidate:
    """Choose by the lower bounds alone, for a step that computes for ``step`` seconds."""
    return safest({each: each.bound(step, conditions) for each in allowed})


def for_link(allowed: Sequence[Candidate], link: float, workers: int) -> Candidate:
    """Choose without measuring; an fp32 all-reduce between two nodes takes ``link`` steps."""
    return by_bounds(allowed, 1.0, Conditions(Link(FP32_BYTES / link), workers, values=1))
