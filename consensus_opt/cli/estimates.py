"""The time to the baseline's loss on a cluster: steps to that loss, times the seconds of a step.

The baseline is what the user runs today, an all-reduce of gradients in every step. Constants and
prices are measured against DDP (docs/speed.md), and tests compare them with the recorded runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.cli.planner import all_reduce_seconds
from consensus_opt.rounds.monitoring import prices

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
SLOWEST_LINK = 48
"""Of those that were measured; a link is the steps that an all-reduce takes between two nodes."""
BYTES = 1.06 / 8
"""Of a parameter in an exchange: its sign, and its share of a scale."""
DELAY = 2
"""The steps that a round in the background may take, with up to half of the model."""
SMALL = 0.25
"""Shares vary in a run: a larger mean counts as a mix of this share and of the whole model."""
OVERHEAD = 0.07
"""Fraction of a step that a round costs even if its communication is fully overlapped."""
HIDDEN = 0.5
"""Fraction of a step during which the baseline's all-reduce overlaps with the backward pass."""
LAST_BUCKET = 1 / 12
"""Fraction of that all-reduce that starts after the backward pass, and never overlaps."""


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
        crossings = 3 if self.engine == "horovod" else 2  # a receiver first says that it is ready
        return self.transfer(params) + (1 + phases * crossings) * self.latency  # 1 for the header

    def step(self, params: int, step: float, price: prices.Price) -> float:
        """Return the mean seconds of our steps, which compute for ``step``."""

        def behind(share: float, steps: int) -> float:
            sent = share * params
            return max(step, 2 * self.latency, self.transfer(sent), self.exchange(sent) / steps)

        whole = max(0.0, (price.share - SMALL) / (1 - SMALL))
        hidden = (1 - whole) * behind(min(price.share, SMALL), DELAY) + whole * behind(1, 1)
        awaited = step + self.exchange(price.bits * params)
        return (1 - price.waits) * hidden + price.waits * awaited + OVERHEAD * step


class Option(NamedTuple):
    """A training option: seconds per step, and its steps to the baseline's loss, relative.

    One of this package also has its ``tolerance``, and the ``gap`` in loss after as many steps.
    """

    name: str
    seconds: float
    steps: float
    tolerance: float | None = None
    gap: float = 0.0

    @property
    def time(self) -> float:
        """The seconds for as much progress as a step of the baseline makes."""
        return self.seconds * self.steps


def estimate(cluster: Cluster, params: int, step: float, kind: str = "Adam") -> list[Option]:
    """Estimate each option, the simplest first; ``step`` is the seconds of a step on one node."""
    baseline = BASELINES[cluster.engine]
    widths = {baseline: 4}
    if cluster.engine != "mpi":  # MPI has no standard sum in half precision
        widths[f"{baseline}, fp16 gradients"] = 2
    found = []
    for name, width in widths.items():
        sending = cluster.all_reduce(width * params)
        found.append(Option(name, step + max(LAST_BUCKET * sending, sending - HIDDEN * step), 1))
    for tolerance, price in prices.PRICES[kind][prices.measured_as(cluster.nodes)].items():
        name = f"controlled_streaming({f'tolerance={tolerance:g}' * (tolerance != 1)})"
        seconds = cluster.step(params, step, price)
        found.append(Option(name, seconds, price.steps, tolerance, price.gap))
    return found


def choose(found: list[Option]) -> Option:
    """Return the simplest option that is nearly as fast as the fastest."""
    fastest = min(option.time for option in found)
    return next(option for option in found if fastest >= prices.WORTH_IT * option.time)
