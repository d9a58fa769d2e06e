"""A survey: all ranks stop between two steps, time their link, and share what each has seen.

All functions here are collective, and return the same on all ranks (contract C3).
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt._auto.estimates import Cluster
from consensus_opt.methods.motion import rounded
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring import _data_skew
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_FIRST_BYTES, _MOST_BYTES = 1 << 13, 1 << 25
_GROWTH = 4
_SHORTEST, _LONGEST = 0.01, 0.125
"""A timed transfer lasts at least half a step, within these seconds; a token bucket holds less."""
_ROUND_TRIPS = 6
"""It also lasts at least so many round trips, or TCP's slow start would hide the bandwidth."""
_FP32_BYTES = 4


class Report(NamedTuple):
    """What a rank brings to a survey. Of each field, the largest value of all ranks counts.

    Attributes:
        step: The seconds that a step computes.
        params: The values that a rank trains.
        kind: The index of the optimizer's kind.
        risk: The index of what speaks against local steps.
        has_skipped: Whether this step has overflowed, after which loss scales may yet change.
    """

    step: float
    params: float
    kind: float
    risk: float
    has_skipped: float


def largest(context: Context, values: Sequence[float]) -> list[float]:
    """Return the largest value of all ranks for each of these."""
    found = list(values)
    for level in (context.shards, *context.transport.levels()):
        found = gather_numbers(level, found).amax(0).tolist()
    return found


def compare_data(context: Context, sketches: Sequence[Tensor]) -> _data_skew.DataSkew:
    """Judge the workers' data, given this rank's sketches of its gradients in the latest steps."""
    *inside, across = context.transport.levels()
    shape = *across.batch, _data_skew.STEPS, _data_skew.WIDTH
    own = torch.zeros(shape, dtype=torch.float32, device="cpu")
    for row, sketch in zip(reversed(own.unbind(-2)), reversed(sketches), strict=False):
        row.copy_(sketch)
    own = own.flatten(-2)
    for level in (context.shards, *inside):
        own = level.gather(own).sum(0)
    rows = across.gather(own).view(across.size, _data_skew.STEPS, _data_skew.WIDTH)
    found = _data_skew.DataSkew()
    for step in rows.double().unbind(1):
        found.add(step.numpy())
    return found


def given_cluster(context: Context, params: int, link: float) -> Cluster:
    """Describe a job whose steps take a second, and whose link is given; this sends nothing."""
    return _cluster(context, _FP32_BYTES * params / link, latency=0.0, on_cpus=False)


def measure_cluster(context: Context, device: torch.device, step: float) -> Cluster:
    """Time the link as all ranks use it together, which takes a few steps' time."""
    across = context.transport.levels()[-1]
    on_cpus = device.type == "cpu"
    if not isinstance(across, PointToPoint):  # stacked workers have no link
        return _cluster(context, math.inf, 0.0, on_cpus)
    if not across.waits_on_device:
        device = torch.device("cpu")

    def seconds(size: int, repetitions: int) -> float:
        return min(_transfer(context, across, size, device) for _ in range(repetitions))

    round_trip = seconds(1, repetitions=3)
    enough = max(min(max(step / 2, _SHORTEST), _LONGEST), _ROUND_TRIPS * round_trip)
    size = _FIRST_BYTES
    while True:
        taken = seconds(size, repetitions=1)
        if taken >= enough or size >= _MOST_BYTES:  # a second one tells a slow link from a hiccup
            taken = min(taken, seconds(size, repetitions=1))
        if taken >= enough or size >= _MOST_BYTES:
            break
        size *= _GROWTH
    sent = context.job.ranks_per_worker * size
    bandwidth = sent / max(taken - round_trip, taken / 4)
    return _cluster(context, rounded(bandwidth), rounded(round_trip / 2), on_cpus)


def _transfer(context: Context, across: PointToPoint, size: int, device: torch.device) -> float:
    """Return the seconds in which each rank sends so many bytes to its counterparts."""
    shape = 2, across.size, math.ceil(size / (across.size - 1))
    sends, receives = torch.zeros(shape, dtype=torch.uint8, device=device)
    largest(context, [0])  # a barrier
    begun = time.perf_counter()
    across.start_all_to_all(sends.unbind(), receives.unbind()).wait()
    receives[0, 0].item()  # waits for a GPU
    (slowest,) = largest(context, [time.perf_counter() - begun])
    return slowest


def _cluster(context: Context, bandwidth: float, latency: float, on_cpus: bool) -> Cluster:
    """The bandwidth is what TCP has achieved, so no window limits it further."""
    return Cluster(
        nodes=context.transport.size,
        gpus=context.job.ranks_per_worker,
        bandwidth=bandwidth,
        latency=latency,
        flow=bandwidth,
        is_sharded=context.shards.size > 1,
        on_cpus=on_cpus,
    )
