"""Pull toward x_C and push away from the mean x_A, as pure functions on buckets.

    x <- x + alpha (x_C - x) + lambda (x - x_A) / r,    r = ||x - x_A||

Where x_C is x_A, both are one interpolation: ``x <- x + (alpha - lambda / r) (x_C - x)``. The
radius then obeys ``r' = |(1 - alpha) r + lambda|`` and settles at ``lambda / alpha``. A leader
takes the place of both x_C and x_A.

Source: Dimlioglu & Choromanska, "Communication-Efficient Distributed Training for Collaborative
Flat Optima Recovery in Deep Learning" (DPPF), UAI 2026. For other centres its Algorithm 1 pulls
first, and then pushes. That is the rule above if the mean is renewed in between, which it leaves
open. Three choices are ours, not the paper's: in gossip the neighbours' average replaces the mean;
r is measured by a sketch, within 3 %; and if r is below rounding error the direction is undefined,
so there is no push.
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from consensus_opt.methods.schedules import Constant, Schedule, schedule


@dataclass(frozen=True)
class Force:
    """Strengths of pull (alpha) and push (lambda) over training.

    Attributes:
        pull: alpha, in (0, 1].
        push: lambda, in units of the parameters; the radius settles at lambda / alpha.
        radius: Replaces ``push``: the radius as a multiple of the drift, which is how far the steps
            between two rounds move a worker from the mean. So it adapts to the model, the
            optimizer and the learning rate.

    Raises:
        ValueError: If the pull leaves [0, 1] or never pulls, or the push is negative at any time.
    """

    pull: Schedule = Constant(1.0)
    push: Schedule = Constant(0.0)
    radius: Schedule | None = None

    def __post_init__(self) -> None:
        for name in ("pull", "push") if self.radius is None else ("pull", "push", "radius"):
            object.__setattr__(self, name, schedule(getattr(self, name), name=name))
        low, high = self.pull.bounds
        if not (low >= 0 and 0 < high <= 1):
            raise ValueError(
                f"the pull alpha must stay in (0, 1], and goes from {low} to {high}; "
                "write pull=0.1, or pull=1.0 for hard averaging"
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

    ``mean`` is x_A, and ``target`` x_C if it differs from x_A; ``push`` is ``lambda / r`` of each
    worker.
    """
    if target is None:
        x.lerp_(mean, _factor(pull - push, x))
    else:
        away = (x - mean).mul_(_factor(push, x))
        x.lerp_(target, pull).add_(away)


def _factor(weight: Tensor, like: Tensor) -> Any:
    """Return a Python number for one worker: copying a tensor to the GPU would block the host."""
    return weight.to(like).unsqueeze(-1) if weight.dim() else weight.item()
