"""What the context of a worker with local steps has beyond that of any worker."""

from collections.abc import Container
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self, cast

from torch import Tensor

from consensus_opt.compression.parameters import model_compressor
from consensus_opt.methods import Method
from consensus_opt.rounds.latest_mean import LatestMean
from consensus_opt.rounds.monitoring.diagnostics import Diagnostics
from consensus_opt.rounds.streaming.meter import Meter
from consensus_opt.worker.context import Context, Participants
from consensus_opt.worker.parameters import Inventory


@dataclass(frozen=True)
class RoundParticipants(Participants):
    """The parameters of a round, and the ``meter`` that measures them if the method streams."""

    meter: Meter | None


@dataclass(frozen=True)
class RoundContext(Context):
    """The context of one worker with local steps, or of all stacked workers.

    Attributes:
        diagnostics: Warns of misconfiguration; no result depends on it.
        latest_mean: Keeps the mean of each round, if the worker ``is_supervised``.
    """

    diagnostics: Diagnostics = field(default_factory=Diagnostics)
    latest_mean: LatestMean = field(default_factory=LatestMean)

    @classmethod
    def alone(cls, inventory: Inventory, method: Method) -> Self:
        context = super().alone(inventory, method)
        return replace(context, warn_once=context.diagnostics.warn_once)  # they share subjects

    @cached_property
    def times_link(self) -> bool:
        """Whether the method needs timings of its link. Stacked workers have no link."""
        return self.method.follows_link and not self.transport.batch

    def participants(self, moved: Container[int]) -> RoundParticipants:
        return cast(RoundParticipants, super().participants(moved))

    def _describe(self, trained: list[Tensor]) -> RoundParticipants:
        found = super()._describe(trained)
        may_fuse = model_compressor(self.method.compress) is not None
        meter = Meter(found.x, may_fuse) if self.method.adds_differences else None
        return RoundParticipants(**vars(found), meter=meter)
