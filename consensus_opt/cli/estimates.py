"""The time to DDP's loss on a cluster: steps to that loss, times the seconds of a step.

The constants are measured (docs/speed.md), and a test compares them with the recorded runs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.cli.planner import all_reduce_seconds

DDP, FP16 = "DDP", "DDP, fp16 gradients"
STEPS = {2: 1.12, 8: 1.20}
"""By number of workers: the steps of ``streaming()`` to DDP's loss, divided by DDP's steps.

The value for 2 is the worst task's. Its growth is that of the language model, the only run with 8.
"""
OVERHEAD = 0.07
"""Fraction of a step that a round costs even if its communication is fully overlapped."""
HIDDEN = 0.5
"""Fraction of a step during which DDP's all-reduce overlaps with the backward pass."""
LAST_BUCKET = 1 / 12
"""Fraction of DDP's all-reduce that starts after the backward pass, and never overlaps."""
BYTES = {"streaming()": 1.0, 'streaming(compress="int8")': 0.5}
"""Bytes per parameter and step. Longer periods send less, at an unmeasured cost in loss."""
_WORTH_IT = 0.9
"""A simpler option is preferred unless the fastest needs less than this fraction of its time."""


@dataclass(frozen=True)
class Cluster:
    """Nodes with ``gpus`` ranks each; a node's bandwidth in bytes/s, its latency in seconds."""

    nodes: int
    gpus: int
    bandwidth: float
    latency: float
    engine: str = "torch"

    @property
    def replica_size(self) -> int:
        """The ranks of a worker; Horovod and MPI have no ``replica_size``."""
        return self.gpus if self.engine in ("torch", "deepspeed") else 1

    @property
    def workers(self) -> int:
        """The number of models."""
        return self.nodes * self.gpus // self.replica_size

    def all_reduce(self, size: float) -> float:
        """Return the seconds for ``size`` bytes; links inside a node count as free."""
        return all_reduce_seconds(self.nodes, size, self.bandwidth, self.latency)


class Option(NamedTuple):
    """A training option: seconds per step, and its steps to DDP's loss relative to DDP's."""

    name: str
    seconds: float
    steps: float

    @property
    def time(self) -> float:
        """The seconds for as much progress as a step of DDP makes."""
        return self.seconds * self.steps


def estimate(cluster: Cluster, params: int, step: float) -> list[Option]:
    """Estimate each option, the simplest first; ``step`` is the seconds of a step on one node."""
    found = []
    for name, width in (DDP, 4), (FP16, 2):
        sending = cluster.all_reduce(width * params)
        found.append(Option(name, step + max(LAST_BUCKET * sending, sending - HIDDEN * step), 1))
    models = cluster.workers // cluster.nodes  # each sends its own model over the node's link
    for name, size in BYTES.items():
        seconds = max(step, cluster.all_reduce(models * size * params)) + OVERHEAD * step
        found.append(Option(name, seconds, steps_to_loss(cluster.workers)))
    return found


def choose(found: list[Option]) -> Option:
    """Return the simplest option that is nearly as fast as the fastest."""
    fastest = min(option.time for option in found)
    return next(option for option in found if fastest >= _WORTH_IT * option.time)


def steps_to_loss(workers: int) -> float:
    """Return the steps relative to DDP's, extrapolated linearly in the log of the workers."""
    (few, low), (many, high) = STEPS.items()
    return low + (high - low) * math.log(workers / few, many / few)
