"""When a round is due.

A timing is a pure function: from the step at which the last round ended to the step of the next
one. It gets no input that could differ between ranks (contract C3); the learning rate is rank 0's.
"""

import math
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from consensus_opt.errors import integer_field, positive


@runtime_checkable
class Timing(Protocol):
    """When rounds happen.

    Attributes:
        uses_lr: Whether ``next_round`` depends on the learning rate.
    """

    uses_lr: bool = False

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        """Return the step, later than ``step``, after which the next round is due."""


@dataclass(frozen=True)
class Every(Timing):
    """A round every ``period`` (tau) steps, at its multiples."""

    period: int = 1

    def __post_init__(self) -> None:
        integer_field(self, "period", "period=4")

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        return step - step % self.period + self.period


@dataclass(frozen=True)
class PostLocal(Timing):
    """A round after every step up to step ``until``, then every ``period`` steps."""

    until: int
    period: int = 16

    def __post_init__(self) -> None:
        for field in ("until", "period"):
            integer_field(self, field, "post_local(until=total_steps // 2, period=16)")

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        if step < self.until:
            return step + 1
        done = step - self.until
        return step - done % self.period + self.period


@dataclass(frozen=True)
class QuadraticSync(Timing):
    """Periods that grow as the learning rate falls: ``H = max(min_period, floor((a / lr)^2))``.

    ``a`` is the coefficient. ``lr`` is the learning rate at the start of the period or, during a
    warm-up, the largest since then. If ``total_steps`` is known, the last period ends there.
    """

    coefficient: float
    min_period: int = 4
    uses_lr = True

    def __post_init__(self) -> None:
        integer_field(self, "min_period", "quadratic_sync(0.0175, min_period=4)")
        example = "quadratic_sync(coefficient=0.0175), in units of the learning rate"
        object.__setattr__(self, "coefficient", positive(self.coefficient, "coefficient", example))

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        longest = 2**31
        growth = min(self.coefficient / lr, longest**0.5) ** 2 if lr > 0 else longest
        end = step + max(self.min_period, math.floor(growth))
        return min(end, total) if total is not None and step < total else end
