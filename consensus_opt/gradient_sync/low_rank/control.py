"""Chooses the rank of each matrix, so that the workers' offsets stay small enough.

The *consensus distance* of a matrix is how far a worker's residual is going to move the weights,
relative to their size. It grows with the root of the *lag*, the number of steps for which a
gradient waits, and the lag falls in proportion to the rank. So each decision finds the lag that the
target allows, and the rank that gives it. A rank of 0 sends every value in 4 bits.

All of this runs on the host, on numbers that are the same on all ranks (contract C3).
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from enum import Enum
from statistics import fmean
from typing import NamedTuple

from consensus_opt.compression.gradients.codec import BLOCK, row_bytes
from consensus_opt.compression.gradients.low_rank.sides import padded
from consensus_opt.methods.low_rank import LowRank

BITS = 4
"""The bits of each value in a message, whether it belongs to a factor or to a gradient."""
RANKS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
MIN_RANK = 4
"""Fewer vectors miss directions of high curvature, and cost loss even at a small distance."""
TARGET = 0.08
"""The consensus distance that control aims at, before ``tolerance`` scales it."""
FEW_WORKERS = 4
"""With up to this many workers, a lag of one step is allowed however large the steps are.

With more workers the allowed lag is proportionally less, because each one's gradient is noisier.
"""
MAX_LAG = 16.0
"""The longest lag that is allowed however small the steps are, before ``tolerance`` scales it."""
EARLY_LAG = 0.02
"""The lag is also limited to this share of the steps so far, even where that is less than a step.

With large batches, a short training did not make up for an early lag of one step (docs/results.md).
"""
MAX_DRIFT = 0.1
"""The most that a steady deviation of a worker may add to its residual, relative to the noise."""
MIN_UPDATED = 0.8
"""The least share of the passes that must be followed by an update, and that must have offsets."""
MIN_EXPLAINED = 0.6
"""The least share of the weights' moves that the fit in ``response`` must explain.

Adam and SGD reach 0.9. Muon stays below 0.5, and trains worse with factors of any rank.
"""
MAX_MASKED = 0.1
"""The largest share of a matrix that may be masked, if it is to travel as factors."""
FIRST_DECISION, LONGEST_WINDOW = 3, 32
"""The passes before the first decision, and the most passes between two."""
VALUE_BYTES = row_bytes(BITS) / BLOCK


class Obstacle(Enum):
    """A reason why a matrix travels whole in 4 bits instead of as factors; the log shows it."""

    MISSED = (
        "their gradients do not come from a call of a module in training mode that returns "
        "tensors; call model.train() and model(x), and compile the model rather than the step"
    )
    WRITTEN = "the forward pass writes to weights"
    NOT_UPDATED = (
        "their weights do not follow each exchanged gradient, as with unused parameters, rare "
        "rows, SAM or a GAN; if the script accumulates gradients under DDP, use no_sync()"
    )
    MASKED = "their weights or gradients are masked, and factors would fill in the zeros"
    UNEXPLAINED = (
        "the optimizer's steps do not follow from each weight's gradient, as with Muon; after a "
        "resume or a change of method, that also holds until the older momentum has faded"
    )
    DATA_DIFFER = "the workers' data differ"


class Reading(NamedTuple):
    """What is known of one matrix at a decision, averaged over the workers.

    The first seven fields are those of ``response.Measures``.

    Attributes:
        missed: The share of the backward passes that ran without offsets.
        written: Above 0 if a forward pass has written to the weights.
        age: The number of passes in the training so far.
    """

    lag: float
    distance: float
    step: float
    steady: float
    updated: float
    explained: float
    masked: float
    missed: float
    written: float
    age: float

    @property
    def obstacle(self) -> Obstacle | None:
        if self.missed > 1 - MIN_UPDATED:
            return Obstacle.MISSED
        if self.written:
            return Obstacle.WRITTEN
        if self.updated < MIN_UPDATED or not math.isfinite(self.step):
            return Obstacle.NOT_UPDATED
        if self.masked > MAX_MASKED:
            return Obstacle.MASKED
        if self.explained < MIN_EXPLAINED:
            return Obstacle.UNEXPLAINED
        return Obstacle.DATA_DIFFER if self.steady > MAX_DRIFT else None


class Control:
    """Chooses a rank for each of the matrices with these ``shapes``.

    Attributes:
        ranks: The current rank of each matrix; 0 if it travels whole.
        obstacles: For each matrix, what ruled out factors at the last decision, or None.
        distance: The root mean square of the matrices' consensus distances; None while no matrix
            has been measured with factors.
        target: The root mean square of the distances that control aims at. It is None if
            ``distance`` is, or if the settings fix the share of bytes.
        is_limited: Whether the ranks wanted at the last decision exceeded the budget of bytes.
    """

    def __init__(self, settings: LowRank, shapes: Sequence[tuple[int, int]], workers: int) -> None:
        self._least_lag = min(1.0, FEW_WORKERS / workers)
        self._settings = settings
        self._shapes = shapes
        self.ranks = [0] * len(shapes)
        self.obstacles: list[Obstacle | None] = [None] * len(shapes)
        self.distance: float | None = None
        self.target: float | None = None
        self.is_limited = False
        # The lag at a rank of 1. Until it is measured, it follows from the shape.
        self._lags = [height * width / (height + width) / 4 for height, width in shapes]

    def decide(self, readings: Sequence[Reading], budget: float) -> None:
        """Choose the next ranks. The matrices' message may take ``budget`` bytes."""
        measured = [each for each, rank in zip(readings, self.ranks, strict=True) if rank]
        self._note_distance([each for each in measured if each.distance > 0 and each.lag > 0])
        self.obstacles = [each.obstacle for each in readings]
        wanted = {
            number: self._wanted(number, reading)
            for number, reading in enumerate(readings)
            if reading.obstacle is None
        }
        ranks = self._rounded(wanted)
        self.is_limited = bool(wanted) and self._bytes(ranks) > budget
        while self._bytes(ranks) > budget and max(wanted.values(), default=0) > 1:
            wanted = {number: 0.8 * min(rank, 4 * RANKS[-1]) for number, rank in wanted.items()}
            ranks = self._rounded(wanted)
        self.ranks = ranks

    def _note_distance(self, readings: Sequence[Reading]) -> None:
        self.distance = self.target = None
        if not readings:
            return
        self.distance = math.sqrt(fmean(each.distance for each in readings))
        if self._settings.share is None:
            squares = (
                max(TARGET**2, self._least_lag * each.distance / each.lag) for each in readings
            )
            self.target = self._settings.tolerance * math.sqrt(fmean(squares))

    def _wanted(self, number: int, reading: Reading) -> float:
        """Return the rank that a matrix needs, before rounding."""
        height, width = self._shapes[number]
        if (share := self._settings.share) is not None:
            sign_bytes = height * width / 8
            return share * sign_bytes / (VALUE_BYTES * (padded(height) + padded(width)))
        rank = self.ranks[number]
        per_lag = reading.step
        if rank and 0 < reading.lag < math.inf:
            self._lags[number] = (self._lags[number] + (reading.lag + 0.5) * rank) / 2
            per_lag = reading.distance / reading.lag
        limits = (
            max(self._least_lag, TARGET**2 / per_lag) if per_lag > 0 else math.inf,
            MAX_DRIFT / reading.steady if reading.steady > 0 else math.inf,
            EARLY_LAG * reading.age,
            MAX_LAG,
        )
        tolerance = self._settings.tolerance
        needed = self._lags[number] / (tolerance * tolerance * min(limits) + 0.5)
        return max(needed, rank / 2, MIN_RANK / tolerance)

    def _rounded(self, wanted: dict[int, float]) -> list[int]:
        """Return the rank of each matrix; 0 where factors would not halve its bytes."""
        ranks = [0] * len(self._shapes)
        for number, needed in wanted.items():
            height, width = self._shapes[number]
            position = bisect_left(RANKS, needed * 0.85)  # the nearest, by ratio
            rank = RANKS[position] if position < len(RANKS) else 0
            if 2 * values_of(height, width, rank) <= height * width:
                ranks[number] = rank
        return ranks

    def _bytes(self, ranks: Sequence[int]) -> float:
        return sum(
            VALUE_BYTES * values_of(height, width, rank)
            if rank
            else whole_bytes(height * width, width)
            for (height, width), rank in zip(self._shapes, ranks, strict=True)
        )


def values_of(height: int, width: int, rank: int) -> int:
    """Return the number of values that a matrix sends at this rank."""
    return rank * (padded(height) + padded(width)) if rank else height * width


def whole_bytes(size: int, columns: int) -> float:
    """Return the most bytes of a gradient that travels whole, with its column scales."""
    return VALUE_BYTES * (size + columns + BLOCK)


def window_after(passes: int) -> int:
    """Return the number of passes until the next decision."""
    return min(LONGEST_WINDOW, max(FIRST_DECISION, passes // 2))
