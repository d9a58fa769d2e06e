"""Which parameters a round averages: one part of them, in round-robin order."""

from __future__ import annotations

from dataclasses import dataclass

from consensus_opt.errors import integer_field, positive

MOST = 65536
"""Largest number of parts: a rank keeps views of each."""


@dataclass(frozen=True)
class Parts:
    """A round moves one of ``number`` equal parts: ``x_m <- x_m + pull (x_A - x_m)``.

    A pull above 1 takes a worker past the mean, and leaves the mean where it is. Momentum still
    points away from where the others were, and so carries the worker back to them.

    Attributes:
        number: The number of parts, from 1 to 65,536.
        pull: In (0, 2).
    """

    number: int = 4
    pull: float = 1.0

    def __post_init__(self) -> None:
        integer_field(self, "number", "streaming(period=4)")
        if self.number > MOST:
            raise ValueError(
                f"the period is {self.number}, which is the number of parts of the model; it must "
                f"be at most {MOST}; write streaming(period=4), or local_sgd(period={self.number})"
            )
        if positive(self.pull, "pull", "streaming(pull=1.5)") >= 2:
            raise ValueError(
                f"pull is {self.pull!r}, with which workers would move apart; it must be below 2; "
                "write streaming(pull=1.5), or 1.0 for the plain mean"
            )
