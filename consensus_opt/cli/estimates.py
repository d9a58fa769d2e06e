"""The time to the baseline's loss on a cluster: steps to that loss, times the seconds of a step.

The baseline is what the user runs today, an all-reduce of gradients in every step. The constants
are measured against DDP (docs/speed.md), and a test compares them with the recorded runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.cli.planner import all_reduce_seconds

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
RECIPE = "controlled_streaming()"
ADAM, SGD = f"{RECIPE}, Adam", f"{RECIPE}, SGD"


class Price(NamedTuple):
    """What the recipe took on the worst of the measured tasks.

    Attributes:
        steps: The steps to the same loss as DDP, divided by DDP's.
        share: The mean share of the model that a step sent in the background.
        exchanges: The mean number of exchanges of the whole model that a step waited for.
    """

    steps: float
    share: float
    exchanges: float


PRICES = {
    ADAM: {2: Price(1.25, 0.32, 0), 8: Price(1.19, 0.57, 0)},
    SGD: {2: Price(1.09, 0.14, 1.21), 8: Price(1.10, 0.09, 1.61)},
}
"""By optimizer and number of workers."""
WORKERS, SLOWEST_LINK = (2, 8), 48
"""What was measured; a link is the steps that an all-reduce takes between two nodes."""
BYTES = 1.06 / 8
"""Of a parameter in an exchange: its sign, and its share of a scale."""
DELAY = 2
"""The steps that a round in the background may take."""
OVERHEAD = 0.07
"""Fraction of a step that a round costs even if its communication is fully overlapped."""
HIDDEN = 0.5
"""Fraction of a step during which the baseline's all-reduce overlaps with the backward pass."""
LAST_BUCKET = 1 / 12
"""Fraction of that all-reduce that starts after the backward pass, and never overlaps."""
WORTH_IT = 0.9
"""A simpler option is preferred unless the fastest needs less than this fraction of its time."""


@dataclass(frozen=True)
class Cluster:
    """Nodes with ``gpus`` ranks each; a node's bandwidth in bytes/s, its latency in seconds.

    Under every engine a node is one worker, and links inside it count as free.
    """

    nodes: int
    gpus: int
    bandwidth: float
    latency: float
    engine: str = "torch"

    @property
    def uses_nccl(self) -> bool:
        """Whether rounds go over NCCL; under Horovod and MPI they are staged in host memory."""
        return self.engine in ("torch", "deepspeed")

    @property
    def measured_as(self) -> int:
        """The number of workers whose measurements count for this cluster."""
        return min(WORKERS) if self.nodes <= min(WORKERS) else max(WORKERS)

    def all_reduce(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of ``size`` bytes."""
        return all_reduce_seconds(self.nodes, size, self.bandwidth, self.latency)

    def link(self, params: int, step: float) -> float:
        """Return the steps that an all-reduce of fp32 gradients takes between two nodes."""
        return 4 * params / self.bandwidth / step

    def transfer(self, params: float) -> float:
        """Return the seconds for which an exchange of so many parameters occupies the link."""
        return all_reduce_seconds(self.nodes, BYTES * params, self.bandwidth, 0.0)

    def exchange(self, params: float) -> float:
        """Return the seconds from the launch of that exchange until it can be applied."""
        phases = 1 if self.nodes == 2 else 2  # to the owners of the shards, and back
        crossings = 3 if self.engine == "horovod" else 1  # its coordinator adds a round trip
        return self.transfer(params) + phases * crossings * self.latency


class Option(NamedTuple):
    """A training option: seconds per step, and its steps to the baseline's loss, relative."""

    name: str
    seconds: float
    steps: float

    @property
    def time(self) -> float:
        """The seconds for as much progress as a step of the baseline makes."""
        return self.seconds * self.steps


def estimate(cluster: Cluster, params: int, step: float) -> list[Option]:
    """Estimate each option, the simplest first; ``step`` is the seconds of a step on one node."""
    baseline = BASELINES[cluster.engine]
    widths = {baseline: 4}
    if cluster.engine != "mpi":  # MPI has no standard sum in half precision
        widths[f"{baseline}, fp16 gradients"] = 2
    found = []
    for name, width in widths.items():
        sending = cluster.all_reduce(width * params)
        found.append(Option(name, step + max(LAST_BUCKET * sending, sending - HIDDEN * step), 1))
    for name, prices in PRICES.items():
        steps, share, exchanges = prices[cluster.measured_as]
        behind = max(cluster.transfer(share * params), cluster.exchange(share * params) / DELAY)
        seconds = max(step, behind) + exchanges * cluster.exchange(params) + OVERHEAD * step
        found.append(Option(name, seconds, steps))
    return found


def choose(found: list[Option], recipe: str) -> Option:
    """Return the simplest option that is nearly as fast as the fastest, for ``ADAM`` or ``SGD``."""
    possible = [option for option in found if option.name == recipe or option.name not in PRICES]
    fastest = min(option.time for option in possible)
    return next(option for option in possible if fastest >= WORTH_IT * option.time)
