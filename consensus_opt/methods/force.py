"""Pull toward x_C and push away from it, as pure functions on buckets.

    x <- x + alpha (x_C - x) + lambda (x - x_C) / r,    r = ||x - x_C||

Both lie on one line, so they are one interpolation: ``x <- x + (alpha - lambda / r) (x_C - x)``.
The radius then obeys ``r' = |(1 - alpha) r + lambda|`` and settles at ``lambda / alpha``.

Source: Dimlioglu & Choromanska, "Communication-Efficient Distributed Training for Collaborative
Flat Optima Recovery in Deep Learning" (DPPF), UAI 2026. Where gossip hides the mean, its average
stands for it; r is measured by a sketch, within 3 %; and where it is lost in rounding the direction
is undefined, so that there is no push. These choices are ours, not the paper's.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from consensus_opt.methods.schedules import Constant, Schedule


@dataclass(frozen=True)
class Force:
    """Strengths of pull (alpha) and push (lambda) over training.

    Attributes:
        pull: alpha, in (0, 1].
        push: lambda, in units of the parameters; the radius settles at lambda / alpha.
        radius: The radius itself, in units of the drift: of how far the steps between two rounds
            move a worker from the mean. It suits the network, the optimizer and the learning rate
            by itself, and takes the place of ``push``.

    Raises:
        ValueError: If the pull leaves [0, 1] or never pulls, or the push is negative at any time.
    """

    pull: Schedule = Constant(1.0)
    push: Schedule = Constant(0.0)
    radius: Schedule | None = None

    def __post_init__(self) -> None:
        low, high = self.pull.bounds
        if not (low >= 0 and 0 < high <= 1):
            raise ValueError(
                f"the pull alpha must stay in (0, 1], and goes from {low} to {high}; "
                "write dppf(alpha=0.1), or local_sgd(...) for hard averaging (alpha = 1)"
            )
        for name, strength in (("push", self.push), ("radius", self.radius or Constant(0.0))):
            low, high = strength.bounds
            if not (low >= 0 and high < float("inf")):
                raise ValueError(
                    f"the {name} must be a finite number of at least 0, and goes from {low} to "
                    f"{high}; write dppf(lam=0.5), which settles at the valley width lam / alpha, "
                    "or dppf(radius=5.0)"
                )


def move(x: Tensor, mean: Tensor, pull: float, push: Tensor, target: Tensor | None = None) -> None:
    """Compute ``x <- x + pull (x_C - x) + push (x - x_A)`` in place, for a bucket.

    ``mean`` is x_A, and ``target`` x_C where that is another; ``push`` is ``lambda / r`` of each
    worker.
    """
    if target is None:
        x.lerp_(mean, _factor(pull - push, x))
    else:
        away = (x - mean).mul_(_factor(push, x))
        x.lerp_(target, pull).add_(away)


def _factor(weight: Tensor, like: Tensor) -> Any:
    """Return a number for one worker: for a tensor the host would wait."""
    return weight.to(like).unsqueeze(-1) if weight.dim() else weight.item()
