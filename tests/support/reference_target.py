"""Xi_max, the third target of Kong et al.: a fraction of what an uncontrolled run reaches.

A target is any value with ``at()`` and ``uses_gradients``: this one is written as a user would.
"""

import math
from dataclasses import dataclass

from consensus_opt.errors import not_negative
from consensus_opt.methods.consensus_distance import Distance


@dataclass(frozen=True)
class OfReference:
    """A fraction of the largest distance that a recorded run reached in the same phase.

    Attributes:
        fraction: For example 1/2, 1/4, 1/8.
        phases: ``(start, end, Xi_max)`` with fractions of training.

    Raises:
        ValueError: If the fraction is negative.
    """

    fraction: float
    phases: tuple[tuple[float, float, float], ...]
    uses_gradients = False

    def __post_init__(self) -> None:
        example = "OfReference(0.5, ((0.0, 1.0, 2.0),))"
        number = not_negative(self.fraction, "the fraction of Xi_max", example)
        object.__setattr__(self, "fraction", number)

    def at(
        self, step: int, total: int | None, measured: Distance, memory: dict[str, float]
    ) -> float:
        """Return the fraction of this phase's Xi_max; no limit where none was recorded."""
        progress = 0.0 if total is None else step / total
        for start, end, largest in self.phases:
            if start < progress <= end:
                return self.fraction * largest
        return math.inf
