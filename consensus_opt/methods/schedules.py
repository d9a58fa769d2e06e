"""Scalars that change over training: the strengths of pull and push.

A schedule is a pure function of the step count, the total number of steps and the learning
rate. If the total is unknown, a schedule over training is constant at its ``value``.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from consensus_opt.errors import integer_field, not_negative, positive, real


@runtime_checkable
class Schedule(Protocol):
    """A scalar over training."""

    @property
    def bounds(self) -> tuple[float, float]:
        """Smallest and largest value that the schedule can take."""

    def at(self, step: int, total: int | None, lr: float = 0.0, peak: float = 0.0) -> float:
        """Return the value after ``step`` of ``total`` steps; the number may be unknown.

        ``lr`` is the learning rate of the step, and ``peak`` the largest so far.
        """


@dataclass(frozen=True)
class Constant:
    """``value``, always."""

    value: float

    @property
    def bounds(self) -> tuple[float, float]:
        return self.value, self.value

    def at(self, step: int, total: int | None, lr: float = 0.0, peak: float = 0.0) -> float:
        return self.value


@dataclass(frozen=True)
class Linear:
    """``start + (value - start) p`` over training, with ``p = t / T``."""

    value: float
    start: float = 0.0
    follows_lr = False

    @property
    def bounds(self) -> tuple[float, float]:
        low, high = sorted((self.start, self.value))
        return low, high

    def at(self, step: int, total: int | None, lr: float = 0.0, peak: float = 0.0) -> float:
        return self.start + (self.value - self.start) * self._progress(step, total, lr, peak)

    def _progress(self, step: int, total: int | None, lr: float, peak: float) -> float:
        return 1.0 if total is None else min(step / total, 1.0)


class CosineUp(Linear):
    """As :class:`Linear`, with ``p = (1 - cos(pi t / T)) / 2``: slow at both ends."""

    def _progress(self, step: int, total: int | None, lr: float, peak: float) -> float:
        return (1 - math.cos(math.pi * super()._progress(step, total, lr, peak))) / 2


class Annealed(CosineUp):
    """From ``start`` to ``value`` over training: :class:`CosineUp` if its length is known.

    Otherwise p follows the decay of the learning rate, ``1 - lr / peak``, which is the same under
    a cosine schedule. With an unknown length and a constant rate it stays at ``start``.
    """

    follows_lr = True

    def _progress(self, step: int, total: int | None, lr: float, peak: float) -> float:
        if total is None:
            return 1 - lr / peak if peak > 0 else 0.0
        return super()._progress(step, total, lr, peak)


@dataclass(frozen=True)
class LrPower:
    """``minimum + (1 - minimum) (lr / reference)^power``, at most 1; 1 up to step ``start``.

    The pull of DSGD-AC: as the learning rate falls, workers are left further apart.

    Source: Wang & Johansson, arXiv 2602.02899.

    Raises:
        TypeError: If an argument is not a number.
        ValueError: If ``reference`` or ``power`` is not positive, or ``minimum`` is outside [0, 1].
    """

    reference: float
    power: float = 3.0
    minimum: float = 0.0
    start: int = 0

    def __post_init__(self) -> None:
        for field in ("reference", "power"):
            number = positive(getattr(self, field), field, "LrPower(reference=0.1, power=3.0)")
            object.__setattr__(self, field, number)
        integer_field(self, "start", "LrPower(reference=0.1, start=1000)", minimum=0)
        object.__setattr__(self, "minimum", not_negative(self.minimum, "minimum", "minimum=0.01"))
        if self.minimum > 1.0:
            raise ValueError(
                f"minimum is {self.minimum!r}; it must lie in [0, 1]; "
                "write LrPower(0.1, minimum=0.01)"
            )

    @property
    def bounds(self) -> tuple[float, float]:
        return self.minimum, 1.0

    def at(self, step: int, total: int | None, lr: float = 0.0, peak: float = 0.0) -> float:
        if step <= self.start:
            return 1.0
        share: float = min(1.0, lr / self.reference) ** self.power
        return self.minimum + (1 - self.minimum) * share


def schedule(
    value: float | Schedule, make: Callable[[float], Schedule] = Constant, name: str = "value"
) -> Schedule:
    """Return a schedule that reaches ``value``; schedules pass through. Errors say ``name``."""
    if isinstance(value, Schedule):
        return value
    message = f"{name} is {value!r}; it must be a number or a Schedule; write {name}=0.5"
    return make(real(value, message))
