"""The time to DDP's loss on a cluster: steps to that loss, times the seconds of a step.

The constants are measured (docs/speed.md), and a test compares them with the kept runs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from consensus_opt.cli.planner import all_reduce_seconds

DDP, FP16 = "DDP", "DDP, fp16 gradients"
STEPS = {2: 1.12, 8: 1.20}
"""By workers: steps of ``streaming()`` to DDP's loss, over DDP's steps.

That for 2 is the worst task's. It grows to 8 as on the language model, which alone ran with 8.
"""
OVERHEAD = 0.07
"""Share of a step that a round takes although its messages are hidden."""
HIDDEN = 0.5
"""Share of a step, within its backward pass, during which DDP's messages are hidden."""
LAST_BUCKET = 1 / 12
"""Share of DDP's messages that starts after the backward pass, and is never hidden."""
BYTES = {"streaming()": 1.0, 'streaming(compress="int8")': 0.5}
"""For each parameter in a step. Longer periods send less, at a price that is not measured."""
_WORTH_IT = 0.9
"""A simpler way is kept unless the fastest needs less than this share of its time."""


@dataclass(frozen=True)
class Cluster:
    """Machines with ``gpus`` ranks each, and a machine's link in bytes a second and in seconds."""

    machines: int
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
        return self.machines * self.gpus // self.replica_size

    def all_reduce(self, size: float) -> float:
        """Return the seconds for ``size`` bytes; links inside a machine count as free."""
        return all_reduce_seconds(self.machines, size, self.bandwidth, self.latency)


class Way(NamedTuple):
    """A way to train: the seconds of a step, and its steps to DDP's loss over DDP's steps."""

    name: str
    seconds: float
    steps: float

    @property
    def time(self) -> float:
        """The seconds for as much progress as a step of DDP makes."""
        return self.seconds * self.steps


def ways(cluster: Cluster, params: int, step: float) -> list[Way]:
    """Estimate each way, the simplest first; ``step`` is the seconds of a step on one machine."""
    found = []
    for name, width in (DDP, 4), (FP16, 2):
        sending = cluster.all_reduce(width * params)
        found.append(Way(name, step + max(LAST_BUCKET * sending, sending - HIDDEN * step), 1))
    models = cluster.workers // cluster.machines  # each sends its own over the machine's link
    for name, size in BYTES.items():
        seconds = max(step, cluster.all_reduce(models * size * params)) + OVERHEAD * step
        found.append(Way(name, seconds, steps_to_loss(cluster.workers)))
    return found


def choose(found: list[Way]) -> Way:
    """Return the simplest way that is nearly as fast as the fastest."""
    fastest = min(way.time for way in found)
    return next(way for way in found if fastest >= _WORTH_IT * way.time)


def steps_to_loss(workers: int) -> float:
    """Return the price in steps; each doubling of the workers adds as much as the measured ones."""
    (few, low), (many, high) = STEPS.items()
    return low + (high - low) * math.log(workers / few, many / few)
