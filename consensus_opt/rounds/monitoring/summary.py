"""The five lines of the summary, as pure functions of a run's totals."""

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from consensus_opt.advice import advice
from consensus_opt.rounds.monitoring.wording import LINK_REMEDY, remedy_for, size_of

_HEALTHY = 2.5
"""A multiple of the target. Control itself allows up to ``BLOCKING_TARGET ** 2``, or 2.25."""
_FORWARD = 1 / 3
"""The share of a step before its backward pass, behind which DDP can hide no message."""
_LEAST_PROBED = 10**6
"""For fewer bytes of gradients, the probe shows the link's latency more than its speed."""
_MUCH, _LONG_ENOUGH = 0.25, 10.0
"""Waiting for this share of the time gets advice, in a run of at least these seconds."""


class Summary(NamedTuple):
    """The totals of one worker.

    Attributes:
        figures: What ``ConsensusOptimizer.summary`` returns.
        steps: The number of its steps.
        seconds: How long they took.
        computed: The part of that in which the slowest worker computed, as it would under DDP.
        ddp_bytes: What the worker would have sent under DDP.
        fetched_bytes: What it has received for the workers' mean.
        bandwidth: The bytes per second that it can send, if they were measured.
        straggling: The seconds that slow workers have cost.
        over_target: The distance divided by its target, in the latest rounds.
        limit: The argument that kept control from sending more when the distance was measured.
        is_auto: Whether ``auto()`` chooses the method.
    """

    figures: dict[str, float]
    steps: int
    seconds: float
    computed: float
    ddp_bytes: int
    fetched_bytes: int
    bandwidth: float | None
    straggling: float
    over_target: Sequence[float]
    limit: str | None
    is_auto: bool

    def measurement(self) -> str:
        """Return a sentence on what the method has measured last, if anything."""
        found = self.figures
        if "radius" in found:
            target = found["target_radius"]
            return f"The workers' radius was {found['radius']:.3g}, and its target {target:.3g}."
        if "distance" in found:
            against = f", and its target {found['target']:.3g}" if "target" in found else ""
            return f"The consensus distance was {found['distance']:.3g}{against}."
        if "quantization_error" in found:
            return f"The quantization error was {found['quantization_error']:.1%}."
        return ""

    def time(self) -> str:
        """Compare the time with that of DDP, if all its messages overlap the backward pass."""
        text = (
            f"{self.steps:,} step{'s' * (self.steps != 1)} took {_duration(self.seconds)}, of "
            f"which {self.figures['wait_share']:.0%} was waiting."
        )
        if self.bandwidth is None:
            return f"{text} There is no estimate for plain DDP, because no link was measured."
        ddp = max(self.computed, _FORWARD * self.computed + self.ddp_bytes / self.bandwidth)
        is_telling = self.ddp_bytes >= _LEAST_PROBED * self.steps
        speed = f" of {_number(8 * self.bandwidth / 1e6)} Mbit/s" * is_telling
        return f"{text} Plain DDP would take about {_duration(ddp)} on this link{speed}."

    def link(self) -> str:
        """Compare all bytes that have left the worker with those of DDP."""
        sent, ddp = self.figures["link_bytes"], self.ddp_bytes
        share = f", {sent / ddp:.1%} of DDP's {size_of(ddp)}" if ddp else ""
        fetched = f" It fetched {size_of(self.fetched_bytes)} for the workers' mean."
        return (
            f"This worker sent {size_of(sent)} in all{share}.{fetched * bool(self.fetched_bytes)}"
        )

    def advice(self) -> str:
        """Return the one change that matters most: accuracy comes first, and then time."""
        ratio = median(self.over_target or [0.0])
        if ratio > _HEALTHY and not self.is_auto:
            return (
                f"The distance stayed at {ratio:.2g} times its target, so the model may end worse "
                f"than DDP's; {remedy_for(self.limit)}."
            )
        if self.straggling:
            cost = _duration(min(self.straggling, self.seconds))
            return f"Speed up or replace the slow machine, which has cost up to {cost}."
        if self.figures["wait_share"] < _MUCH or self.seconds < _LONG_ENOUGH:
            return "None."
        to_auto = f"{advice('auto()', '--method auto')} fits the method to it"
        return f"The link holds the job up; {LINK_REMEDY if self.is_auto else to_auto}."


def _duration(seconds: float) -> str:
    return f"{_number(seconds)} s" if seconds < 3600 else f"{_number(seconds / 3600)} h"


def _number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:,.0f}"
