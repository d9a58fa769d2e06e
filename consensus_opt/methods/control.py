"""How many exchanges a round makes, from the consensus distance that they will lead to.

A control is a frozen value. Before a round it may ask how far apart workers are, and decides, once:
the exchanges are made together, so that gossip can be accelerated. What it has to remember is kept
in a plain dict, which goes into checkpoints. Rank 0's decision is everybody's (contract C3).

Kong et al. (ICML 2021): while ``Xi^2 <= eta sigma^2 / (L n) + ||grad f(x_A)||^2 / (8 L^2)``,
decentralized training converges as fast as centralized. The constants are unknown in practice,
hence two practical targets: a number, or a multiple of the gradients' size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from consensus_opt.errors import integer_field, not_negative
from consensus_opt.methods.consensus_distance import Distance, Sketch

Memory = dict[str, float]
"""What a control remembers from round to round."""


@runtime_checkable
class Target(Protocol):
    """An upper limit for Xi."""

    @property
    def uses_gradients(self) -> bool:
        """Whether ``measured.extra`` must hold the sum of ``||g||^2`` and the number of steps."""

    def at(self, step: int, total: int | None, measured: Distance, memory: Memory) -> float:
        """Return the limit in this round, in units of the parameters; ``inf`` for none."""


@dataclass(frozen=True)
class GradientNorm:
    """``rho * phi``, where ``phi^2 = (1/n) sum_i ||g_i||^2``, smoothed over the steps.

    rho stands for ``1 / (2 sqrt(2) L)``, so that there is no learning rate in it. Gradients are
    those of minibatches as ``step()`` finds them, clipped if they were clipped before, and without
    weight decay; phi^2 is an exponential moving average with bias correction (decided here).

    Source: Kong et al., ICML 2021; their best value is 0.25.

    Raises:
        ValueError: If rho is negative, or the decay is outside [0, 1).
    """

    rho: float = 0.25
    decay: float = 0.99
    uses_gradients = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "rho", not_negative(self.rho, "rho", "GradientNorm(rho=0.25)"))
        if not 0.0 <= self.decay < 1.0:
            raise ValueError(
                f"the decay of phi is {self.decay!r}; it must lie in [0, 1); write 0.99"
            )

    def at(self, step: int, total: int | None, measured: Distance, memory: Memory) -> float:
        """Update the average with what came along with the first measurement of the round."""
        summed, steps = measured.extra  # workers that overflowed have fewer steps
        keep, squared = self.decay**steps, summed / steps if steps > 0 else 0.0
        memory["phi_sum"] = keep * memory.get("phi_sum", 0.0) + (1 - keep) * squared
        memory["phi_weight"] = keep * memory.get("phi_weight", 0.0) + (1 - keep)
        weight = memory["phi_weight"]
        return self.rho * math.sqrt(memory["phi_sum"] / weight) if weight > 0 else math.inf


Forecast = Iterator[Distance]
"""The consensus distance after 0, 1, 2, ... exchanges, before one is made.

Sketches are linear, and so are exchanges: what is left of the differences between sketches after q
exchanges is what is left of those between parameters, as far as the sketch tells.
"""
Measure = Callable[[Sketch], Forecast]
"""Measures how far apart the workers are; a collective call."""


@dataclass(frozen=True)
class Outcome:
    """What a control decided in a round.

    Attributes:
        exchanges: Number of exchanges, at least 1.
        distance: The distance after them; None where nothing was measured.
        target: The distance aimed at; None outside of the controlled phase.
    """

    exchanges: int
    distance: float | None = None
    target: float | None = None


class Control:
    """A rule for the exchanges of a round; this one measures nothing, and makes one."""

    @property
    def uses_gradients(self) -> bool:
        """Whether a forecast must carry the mean squared gradient norm along."""
        return False

    def validate(self, total: int | None) -> None:
        """Raise ``ValueError`` if the rule does not fit the length of training."""

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        """Decide on the round after ``step`` of ``total`` steps; the number may be unknown.

        ``measure`` is called once or not at all, on all ranks alike; ``memory`` is there to change.
        """
        return Outcome(1)


@dataclass(frozen=True)
class Fixed(Control):
    """The same number of exchanges in every round."""

    exchanges: int = 1

    def __post_init__(self) -> None:
        integer_field(self, "exchanges", "gossip_sgd('ring', exchanges=2)")

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        return Outcome(self.exchanges)


@dataclass(frozen=True)
class KeepBelow(Control):
    """Exchange until the consensus distance is at most its target.

    A round makes the fewest exchanges, at least one, after which the distance will be at most the
    target; it counts with two standard errors on top. A target that ``max_exchanges`` do not reach
    is left after them, and training goes on. Outside of ``during`` a round makes one exchange.

    Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021 (the rule:
    repeat exchanges until the distance is below the target). To know the number beforehand is ours.

    Args:
        target: What Xi must not exceed: a number, or a value such as ``GradientNorm(0.25)``.
        during: Part of training that is controlled, as two fractions of ``total_steps``; the first
            half by default, for it is the one that decides.
        max_exchanges: Most exchanges in a round (q_max).
        meter: How Xi is measured.

    Raises:
        ValueError: If ``during`` is no part of training.
    """

    target: float | Target
    during: tuple[float, float] = (0.0, 0.5)
    max_exchanges: int = 16
    meter: Sketch = Sketch(512)

    def __post_init__(self) -> None:
        integer_field(self, "max_exchanges", "consensus_control('ring', max_exchanges=16)")
        if not isinstance(self.target, Target):
            example = "consensus_control('ring', target=0.5) or target=GradientNorm(rho=0.25)"
            number = not_negative(self.target, "the target distance", example)
            object.__setattr__(self, "target", number)
        start, end = self.during
        if not 0 <= start < end <= 1:
            raise ValueError(
                f"during is {self.during!r}; it must be two rising fractions of training within "
                "[0, 1]; write during=(0.0, 0.5) for the first half"
            )

    @property
    def uses_gradients(self) -> bool:
        return isinstance(self.target, Target) and self.target.uses_gradients

    def validate(self, total: int | None) -> None:
        if total is None and self.during != (0, 1):
            raise ValueError(
                f"the control is on during {self.during} of training, and its length is not known; "
                "write optimizer.total_steps = epochs * len(loader) before the first step, or "
                "during=(0.0, 1.0) to control always"
            )

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        progress = 1.0 if total is None else min(step / total, 1.0)
        if not self.during[0] < progress <= self.during[1]:
            return Outcome(1)
        forecast = measure(self.meter)
        limit, now = self.target, next(forecast)
        if isinstance(limit, Target):
            limit = limit.at(step, total, now, memory)
        # A distance that is not a number is above no limit: more exchanges would not mend it.
        made, after = next(
            (q, distance)
            for q, distance in enumerate(forecast, start=1)
            if q == self.max_exchanges or not distance.upper > limit
        )
        return Outcome(made, after.value, limit if math.isfinite(limit) else None)
