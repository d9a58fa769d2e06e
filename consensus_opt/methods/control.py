"""How many exchanges a round makes, from the consensus distance that they will lead to.

A control is an immutable value. Before a round it may measure the consensus distance, and chooses
the number of exchanges up front, so that gossip can be accelerated. Its state is a plain dict,
which is saved in checkpoints. All ranks follow rank 0's decision (contract C3).

Kong et al. (ICML 2021): below a critical distance, decentralized training converges as fast as
centralized. We have its form, ``Xi^2 <= eta sigma^2 / (L n) + ||grad f(x_A)||^2 / (8 L^2)``, from a
summary of the paper. The constants are unknown in practice, hence two practical targets: a number,
or a multiple of the gradients' size.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from consensus_opt.errors import integer_field, not_negative, real
from consensus_opt.methods.consensus_distance import Distance, Sketch
from consensus_opt.topology.mixing_matrix import check_limit

Memory = dict[str, float]
"""The state that a control keeps between rounds."""
MAX_EXCHANGES = 1_000_000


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

    rho stands for ``1 / (2 sqrt(2) L)`` and does not depend on the learning rate. The gradients are
    the minibatch gradients that ``step()`` sees: after any clipping, and without weight decay. The
    smoothing is an exponential moving average of phi^2, with bias correction.

    Source: Kong et al., ICML 2021, who tie the target to the gradients' norm. We have not compared
    the form of phi or the default of rho with their text.

    Raises:
        ValueError: If rho is negative, or the decay is outside [0, 1).
    """

    rho: float = 0.25
    decay: float = 0.99
    uses_gradients = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "rho", not_negative(self.rho, "rho", "GradientNorm(rho=0.25)"))
        text = f"the decay of phi is {self.decay!r}; it must lie in [0, 1); write 0.99"
        if not 0.0 <= real(self.decay, text) < 1.0:
            raise ValueError(text)

    def at(self, step: int, total: int | None, measured: Distance, memory: Memory) -> float:
        """Update the average with the gradient norms that were gathered with the sketch."""
        summed, steps = measured.extra  # workers that overflowed have fewer steps
        keep, squared = self.decay**steps, summed / steps if steps > 0 else 0.0
        memory["phi_sum"] = keep * memory.get("phi_sum", 0.0) + (1 - keep) * squared
        memory["phi_weight"] = keep * memory.get("phi_weight", 0.0) + (1 - keep)
        weight = memory["phi_weight"]
        return self.rho * math.sqrt(memory["phi_sum"] / weight) if weight > 0 else math.inf


Forecast = Iterator[Distance]
"""The consensus distance after 0, 1, 2, ... exchanges, before one is made.

Sketches are linear, so exchanges shrink their differences as they do those of the parameters.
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
        is_limited: Whether it aims at a target with as many exchanges as are allowed.
    """

    exchanges: int
    distance: float | None = None
    target: float | None = None
    is_limited: bool = False


class Control:
    """A rule for the exchanges of a round; this one measures nothing, and makes one."""

    @property
    def uses_gradients(self) -> bool:
        """Whether the mean squared gradient norm has to be gathered with the sketch."""
        return False

    def validate(self, total: int | None) -> None:
        """Raise ``ValueError`` if the rule does not fit the length of training."""

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        """Decide on the round after ``step`` of ``total`` steps; the number may be unknown.

        All ranks call ``measure`` once, or none does. ``memory`` is the control's mutable state.
        """
        return Outcome(1)


@dataclass(frozen=True)
class Fixed(Control):
    """The same number of exchanges in every round, at most 1,000,000."""

    exchanges: int = 1

    def __post_init__(self) -> None:
        integer_field(self, "exchanges", "gossip_sgd('ring', exchanges=2)")
        check_limit(self.exchanges, MAX_EXCHANGES, "exchanges", "write exchanges=4")

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        return Outcome(self.exchanges)


@dataclass(frozen=True)
class KeepBelow(Control):
    """Exchange until the consensus distance is at most its target.

    It is the control of ``consensus_control()``, which explains the arguments. The ``meter``
    measures Xi.

    Note:
        A round makes the fewest exchanges, at least one, after which the distance will be at most
        the target, with a margin of two standard errors. If ``max_exchanges`` do not reach the
        target, the round ends after them and training goes on. Above 1,000,000 there is no limit,
        and a round raises ``ValueError`` if the target cannot be reached. Outside ``during`` a
        round makes one exchange, and still measures the distance, so that the phases can be
        compared. Its default is the first half, where the distance matters most.

        Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021 (the
        rule: repeat exchanges until the distance is below the target). Predicting their number from
        sketches is ours, and so are the margin and the cap.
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
        start, end = self.during if hasattr(self.during, "__iter__") else (0, 0)
        if not 0 <= start < end <= 1:
            raise ValueError(
                f"during is {self.during!r}; it must be two rising fractions of training within "
                "[0, 1]; write during=(0.0, 0.5) for the first half"
            )

    @property
    def uses_gradients(self) -> bool:
        return isinstance(self.target, Target) and self.target.uses_gradients

    def validate(self, total: int | None) -> None:
        if total is None and tuple(self.during) != (0, 1):
            raise ValueError(
                f"the control is on during {self.during} of training, and its length is not known; "
                "write optimizer.total_steps = epochs * len(loader) before the first step, or "
                "during=(0.0, 1.0) to control always"
            )

    def decide(self, step: int, total: int | None, measure: Measure, memory: Memory) -> Outcome:
        progress = 1.0 if total is None else min(step / total, 1.0)
        forecast = measure(self.meter)
        limit, now = self.target, next(forecast)
        if isinstance(limit, Target):
            limit = limit.at(step, total, now, memory)
        made, after = 1, next(forecast)
        if not self.during[0] < progress <= self.during[1]:
            return Outcome(made, after.value)
        while made < self.max_exchanges and after.upper > limit:  # also ends at a NaN distance
            if made == MAX_EXCHANGES or after.value <= 1e-9 * now.value:  # only rounding is left
                advice = f"no number of exchanges reaches the target {limit:g}; write 16"
                check_limit(self.max_exchanges, MAX_EXCHANGES, "max_exchanges", advice)
            made, after = made + 1, next(forecast)
        if not math.isfinite(limit):
            return Outcome(made, after.value)
        return Outcome(made, after.value, limit, is_limited=made == self.max_exchanges)
