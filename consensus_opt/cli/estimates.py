"""The time to the baseline's loss on a cluster: steps to that loss, times the seconds of a step.

The baseline is what the user runs today, an all-reduce of gradients in every step. The constants
are measured against DDP (docs/speed.md), and a test compares them with the recorded runs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.cli.planner import all_reduce_seconds
from consensus_opt.transports import Transport
from consensus_opt.transports.buckets import GATHERED_BYTES

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
STREAMING, INT8 = "streaming()", 'streaming(compress="int8")'
STEPS = {2: 1.12, 8: 1.20}
"""By number of workers: the steps of ``streaming()`` to DDP's loss, divided by DDP's steps.

The value for 2 is the worst task's. Its growth is that of the language model, the only run with 8.
"""
OVERHEAD = 0.07
"""Fraction of a step that a round costs even if its communication is fully overlapped."""
HIDDEN = 0.5
"""Fraction of a step during which the baseline's all-reduce overlaps with the backward pass."""
LAST_BUCKET = 1 / 12
"""Fraction of that all-reduce that starts after the backward pass, and never overlaps."""
BYTES = {STREAMING: 1.0, INT8: 0.5}
"""Bytes per parameter and step. Longer periods send less, at an unmeasured cost in loss."""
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
    def baseline(self) -> str:
        """What averages the gradients today."""
        return BASELINES[self.engine]

    @property
    def uses_nccl(self) -> bool:
        """Whether rounds go over NCCL; under Horovod and MPI they are staged in host memory."""
        return self.engine in ("torch", "deepspeed")

    def all_reduce(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of ``size`` bytes."""
        return all_reduce_seconds(self.nodes, size, self.bandwidth, self.latency)

    def messages(self, name: str, params: int) -> int:
        """Return how many messages of a streamed round follow each other."""
        phases = 1 if self.nodes == 2 and name == STREAMING else 2  # reduce-scatter, all-gather
        if self.uses_nccl and name == STREAMING:
            return phases  # the round is one flat buffer
        at_once = Transport.window if self.engine == "mpi" else 1
        return phases * math.ceil(2 * params / GATHERED_BYTES / at_once)  # half of an fp32 model

    def round(self, name: str, params: int) -> float:
        """Return the seconds from the launch of a streamed round until it can be applied."""
        crossings = 3 if self.engine == "horovod" else 1  # its coordinator adds a round trip
        transfer = all_reduce_seconds(self.nodes, BYTES[name] * params, self.bandwidth, 0.0)
        header = (self.nodes - 1) * self.latency  # a ring all-gather, beside the payload
        return max(header, transfer + crossings * self.messages(name, params) * self.latency)

    def held_up(self, name: str, params: int) -> float:
        """Return how long a round delays the next NCCL call: until its last message starts."""
        if not self.uses_nccl or self.gpus == 1:
            return 0.0
        return self.round(name, params) * (1 - 1 / self.messages(name, params))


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
    widths = {cluster.baseline: 4}
    if cluster.engine != "mpi":  # MPI has no standard sum in half precision
        widths[f"{cluster.baseline}, fp16 gradients"] = 2
    found = []
    for name, width in widths.items():
        sending = cluster.all_reduce(width * params)
        found.append(Option(name, step + max(LAST_BUCKET * sending, sending - HIDDEN * step), 1))
    for name in BYTES:
        seconds = max(step, cluster.round(name, params)) + OVERHEAD * step
        found.append(Option(name, seconds, steps_to_loss(cluster.nodes)))
    return found


def choose(found: list[Option]) -> Option:
    """Return the simplest option that is nearly as fast as the fastest whose loss was measured."""
    measured = [option for option in found if option.name != INT8]
    fastest = min(option.time for option in measured)
    return next(option for option in measured if fastest >= WORTH_IT * option.time)


def steps_to_loss(workers: int) -> float:
    """Return the steps relative to DDP's, extrapolated linearly in the log of the workers."""
    (few, low), (many, high) = STEPS.items()
    return low + (high - low) * math.log(workers / few, many / few)
