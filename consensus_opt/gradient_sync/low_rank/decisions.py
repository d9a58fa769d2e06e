"""Brings the workers' measures of a group together, so that all ranks choose the same ranks."""

import math
from collections import Counter
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from consensus_opt.gradient_sync.checksums import HostCopy
from consensus_opt.gradient_sync.low_rank.control import (
    FIRST_DECISION,
    Obstacle,
    Reading,
    window_after,
)
from consensus_opt.gradient_sync.low_rank.group import Group
from consensus_opt.methods.low_rank import LowRank

if TYPE_CHECKING:
    from consensus_opt.gradient_sync.low_rank.exchange import LowRankExchange

_HOST = torch.device("cpu")


class Decisions:
    """Decides from time to time on the ranks of a group.

    Attributes:
        has_missed: Whether the last decision has found passes without offsets.
    """

    def __init__(self, exchange: LowRankExchange, group: Group, settings: LowRank) -> None:
        self._exchange = exchange
        self._group = group
        self._settings = settings
        self._measured_at = 0
        self._due = FIRST_DECISION
        self._measures: HostCopy | None = None
        self._missed = 0.0
        self._said: set[Obstacle] = set()
        self.has_missed = False

    @property
    def age(self) -> int:
        """The passes of the training so far, with those before a checkpoint."""
        return self._exchange.loaded_age + self._group.passes

    @property
    def is_due(self) -> bool:
        """Whether the pass that has ended is to be measured."""
        return self._group.passes == self._due

    def after_pass(self) -> bool:
        """Measure or decide, if that is due, and tell whether it has decided; collective.

        On a GPU the decision comes a pass after its measures, so that the device never runs dry.
        """
        group = self._group
        if self.is_due:
            self._measures = HostCopy.start(group.take_measures())
            self._missed = group.missed / (group.passes - self._measured_at)
            group.missed = 0
            self._measured_at = group.passes
            self._due += window_after(group.passes)
            if self._measures.event is not None:
                return False
        measures, self._measures = self._measures, None
        if measures is None:
            return False
        if measures.event is not None:
            measures.event.synchronize()
        self._decide(measures.values)
        return True

    def _decide(self, measures: Tensor) -> None:
        control = self._group.control
        *sampled, written = measures.unbind(1)
        missed, age = (torch.full_like(written, each) for each in (self._missed, self.age))
        rows = self._of_all_ranks(torch.stack([*sampled, missed, written, age], -1))
        readings = [Reading(*map(_mean, each)) for each in rows.permute(1, 2, 0).tolist()]
        before = control.obstacles
        control.decide(readings, self._budget())
        self.has_missed = Obstacle.MISSED in control.obstacles
        lasting = (now for now, then in zip(control.obstacles, before, strict=True) if now is then)
        for obstacle, count in Counter(filter(None, lasting)).items():
            if obstacle not in self._said:
                self._said.add(obstacle)
                self._exchange.say(
                    f"{count} of {len(readings)} matrices travel in 4 bits and not as factors, "
                    f"because {obstacle.value}."
                )

    def _of_all_ranks(self, own: Tensor) -> Tensor:
        """Stack the measures of all ranks that hold these matrices."""
        exchange = self._exchange
        if exchange.across.batch:
            return own
        with exchange.waiting(_HOST):
            of_node = exchange.inside.gather(own.flatten()).flatten()
            rows = of_node.new_empty(exchange.place.workers, len(of_node))
            exchange.start_gather(of_node, rows).wait()
        return rows.view(-1, *own.shape[1:])

    def _budget(self) -> float:
        """Return the bytes that the matrices of this group may take in a message."""
        exchange = self._exchange
        if self._settings.max_bytes is None:
            return math.inf
        workers = exchange.place.workers
        of_shard = self._settings.max_bytes / exchange.shards.size * workers / (2 * workers - 2)
        sizes = {each: sum(member.size for member in each.members) for each in exchange.groups}
        return (of_shard - exchange.other_bytes) * sizes[self._group] / sum(sizes.values())


def _mean(values: list[float]) -> float:
    """Return the mean of those values that could be measured; NaN if none could."""
    known = [each for each in values if math.isfinite(each)]
    return math.fsum(known) / len(known) if known else math.nan
