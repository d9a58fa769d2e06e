"""The outer optimizer, which steps once a round.

Its pseudo-gradient is ``x_before - x_A``, the workers' mean change since the last round.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

OuterOptimizer = Callable[[list[Any]], torch.optim.Optimizer]


@dataclass(frozen=True)
class Outer:
    """The outer optimizer of a method.

    Attributes:
        optimizer: Makes it from a list of tensors, for example ``partial(torch.optim.SGD, lr=0.7,
            momentum=0.9, nesterov=True)``.
        follows_lr: Whether the pseudo-gradient is divided by the inner learning rate, and the outer
            rate multiplied by it, as in SlowMo.
    """

    optimizer: OuterOptimizer
    follows_lr: bool = False

    def __post_init__(self) -> None:
        make: Any = self.optimizer
        made = make([torch.zeros(1)]) if callable(make) else None  # fail now, not in round 1
        if len(getattr(made, "param_groups", ())) != 1:
            raise TypeError(
                f"the outer optimizer is {self.optimizer!r}; it must make an optimizer with one "
                "parameter group from a list of tensors; write "
                "diloco(outer=functools.partial(torch.optim.SGD, lr=0.7))"
            )
