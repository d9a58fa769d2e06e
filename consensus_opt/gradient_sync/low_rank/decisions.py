"""Gathers the measurements of all workers, so that they all choose the same matrix ranks."""

import logging
import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.gradient_sync.checksums import HostCopy
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.low_rank.control import (
    FIRST_DECISION,
    Obstacle,
    Reading,
    window_after,
)
from consensus_opt.gradient_sync.low_rank.group import Group
from consensus_opt.gradient_sync.low_rank.link import LinkBudget
from consensus_opt.methods.low_rank import LowRank

_HOST = torch.device("cpu")
_QUIET_PASSES = 16
"""No obstacle is logged during this many first passes, whose measurements are too noisy."""
_TOO_FAR = 2.0
"""If a budget keeps the distance above this multiple of its target, the log warns."""


class Surroundings(NamedTuple):
    """What a decision needs to know about the job, beyond the group that it concerns.

    Attributes:
        age: The passes of the training so far, with those before a checkpoint.
        other_bytes: The bytes of a pass's gradients that belong to no group.
        share: The group's part of the values of all groups, and so of the budget.
    """

    age: int
    other_bytes: float
    share: float


class Decisions:
    """Decides from time to time on the ranks of a group.

    Attributes:
        has_missed: Whether the last decision has found passes without offsets.
    """

    def __init__(self, exchange: Exchange, group: Group, settings: LowRank) -> None:
        self._exchange = exchange
        self._group = group
        self._settings = settings
        self._measured_at = 0
        self._due = FIRST_DECISION
        self._measures: HostCopy | None = None
        self._missed = 0.0
        self._link = LinkBudget(exchange, group.device)
        self._said: set[Obstacle] = set()
        self._has_warned = False
        self.has_missed = False

    def after_pass(self, surroundings: Callable[[], Surroundings]) -> bool:
        """Measure or decide, if that is due, and tell whether it has decided; collective.

        On a GPU the decision comes one pass after the measurements, so that the host does not stall
        the device while it waits for them. ``surroundings`` is called only for a decision.
        """
        group = self._group
        if group.passes == self._due:
            self._measures = HostCopy.start(group.take_measures())
            self._missed = group.missed / (group.passes - self._measured_at)
            group.missed = 0
            self._measured_at = group.passes
            self._due += window_after(group.passes)
            if self._measures.event is not None:
                return False
        measures = self._measures
        self._measures = None
        if measures is None:
            return False
        if measures.event is not None:
            measures.event.synchronize()
        self._decide(measures.values, surroundings())
        return True

    def _decide(self, measures: Tensor, surroundings: Surroundings) -> None:
        control = self._group.control
        *sampled, written = measures.unbind(1)
        missed, age = (torch.full_like(written, each) for each in (self._missed, surroundings.age))
        rows = self._of_all_ranks(torch.stack([*sampled, missed, written, age], -1))
        readings = [Reading(*map(_mean, of_ranks)) for of_ranks in rows.permute(1, 2, 0).tolist()]
        before = control.obstacles
        control.decide(readings, self._budget(surroundings))
        self.has_missed = Obstacle.MISSED in control.obstacles
        if control.is_limited and (control.distance or 0) > _TOO_FAR * (control.target or math.inf):
            self._warn_of_limit()
        lasting = (now for now, then in zip(control.obstacles, before, strict=True) if now is then)
        for obstacle, count in Counter(filter(None, lasting)).items():
            if obstacle not in self._said and self._group.passes > _QUIET_PASSES:
                self._said.add(obstacle)
                self._exchange.say(
                    f"{count} of {len(readings)} matrices travel in 4 bits and not as factors, "
                    f"because {obstacle.value}."
                )

    def _warn_of_limit(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._exchange.say(
                f"max_bytes={self._settings.max_bytes!r} keeps the consensus distance above its "
                "target, so the model may end worse than DDP's; raise it, or leave it out.",
                logging.WARNING,
            )

    def _of_all_ranks(self, own: Tensor) -> Tensor:
        """Stack the measures of all ranks that hold these matrices."""
        exchange = self._exchange
        if exchange.across.batch:
            return own
        with exchange.waiting(_HOST):
            of_node = exchange.inside.gather(own.flatten()).flatten()
        return self._across(of_node).view(-1, *own.shape[1:])

    def _across(self, own: Tensor) -> Tensor:
        rows = own.new_empty(self._exchange.place.workers, len(own))
        with self._exchange.waiting(_HOST):
            self._exchange.start_gather(own, rows).wait()
        return rows

    def _budget(self, surroundings: Surroundings) -> float:
        """Return the bytes that the matrices of this group may take in a message; collective."""
        exchange = self._exchange
        workers = exchange.place.workers
        most = self._settings.max_bytes
        if isinstance(most, int):
            payload = most / exchange.shards.size
        elif most is None or exchange.across.batch:
            return math.inf
        else:
            payload = self._link.hidden_bytes()
        message = payload * workers / (2 * workers - 2)  # as in a ring all-reduce
        return (message - surroundings.other_bytes) * surroundings.share


def _mean(values: list[float]) -> float:
    """Return the mean of those values that could be measured; NaN if none could."""
    known = [each for each in values if math.isfinite(each)]
    return math.fsum(known) / len(known) if known else math.nan
