"""Which parameters a round averages: one part of them, each in its turn."""

from __future__ import annotations

from dataclasses import dataclass

from consensus_opt.errors import integer_field, positive


@dataclass(frozen=True)
class Parts:
    """A round moves one of ``number`` equal parts: ``x_m <- x_m + pull (x_A - x_m)``.

    A pull above 1 takes a worker past the mean, and leaves the mean where it is. Momentum goes on
    in the direction in which the worker had left the others, and so carries it back to them.

    Attributes:
        number: Of parts, at least 1.
        pull: In (0, 2).
    """

    number: int = 4
    pull: float = 1.0

    def __post_init__(self) -> None:
        integer_field(self, "number", "streaming(period=4)")
        if positive(self.pull, "pull", "streaming(pull=1.5)") >= 2:
            raise ValueError(
                f"pull is {self.pull!r}, with which workers would move apart; it must be below 2; "
                "write streaming(pull=1.5), or 1.0 for the plain mean"
            )
