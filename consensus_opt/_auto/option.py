"""A way to train on a cluster, with its time and with what it may cost in loss."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from consensus_opt._auto import prices
from consensus_opt.methods._auto import MAX_GAP


class Option(NamedTuple):
    """A training option: seconds per step, and its steps to the baseline's loss, relative.

    One that streams also has its ``tolerance``, and its cost after as many steps: the ``gap`` in
    loss, and the ``points`` of accuracy. ``arguments`` has those of its method, ``budget`` the
    bytes of a step under ``max_bytes="link"``, and ``risk`` a gap that the prices do not know of.
    """

    name: str
    seconds: float
    steps: float
    tolerance: float | None = None
    gap: float = 0.0
    points: float = 0.0
    arguments: Mapping[str, str | float] = {}
    budget: int | None = None
    risk: float = 0.0

    @property
    def is_loose(self) -> bool:
        """Whether it lets the workers drift further apart than the default control does."""
        return self.is_low_rank or (self.tolerance or 1) > 1

    @property
    def counted_gap(self) -> float:
        """The gap by which it is judged.

        A price is that of one seed. Over several, the default control has kept the default gap.
        """
        return max(self.risk, self.gap if self.is_loose else min(self.gap, MAX_GAP))

    @property
    def counted_time(self) -> float:
        """The time by which it is compared with identical workers, which follows that gap."""
        is_capped = self.counted_gap < self.gap
        return self.seconds * (1 + prices.STEPS_FOR_GAP * MAX_GAP if is_capped else self.steps)

    @property
    def never_blocks(self) -> bool:
        """Whether its control may not wait for a round, however large the distance is."""
        return "max_exchanges" in self.arguments

    @property
    def is_low_rank(self) -> bool:
        """Whether it sends low-rank messages."""
        return "compress" in self.arguments

    @property
    def time(self) -> float:
        """The seconds for as much progress as a step of the baseline makes."""
        return self.seconds * self.steps
