"""Measures the link between the workers. All ranks make the same calls, and get one result."""

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Pending

MOST_BYTES = 1 << 25
_FIRST_BYTES = 1 << 13
_SMALL_PROBES = 16
"""So many of a small probe's largest transfers make up the model."""
_LEAST_GROWTH, _MOST_GROWTH = 1.5, 8
_SECONDS = 0.03
"""A timed transfer lasts at least so long; a token bucket holds less."""
_ROUND_TRIPS = 6
"""It also lasts at least so many round trips, or TCP's slow start would hide the bandwidth."""


class Link(NamedTuple):
    """The bytes/s that a worker sends, and the seconds of a message without any bytes."""

    bandwidth: float
    latency: float = 0.0


class Probe(NamedTuple):
    """Times the link while all ranks of a worker use it together.

    Attributes:
        across: Reaches this rank's counterparts on the other workers.
        start_all_to_all: Sends to them, as the method of that name in ``across`` does.
        largest: Returns the largest value of all ranks for each of some values.
        ranks: The ranks of a worker that take part.
        device: That of the gradients.
    """

    across: PointToPoint
    start_all_to_all: Callable[[Sequence[Tensor], Sequence[Tensor]], Pending]
    largest: Callable[[Sequence[float]], list[float]]
    ranks: int
    device: torch.device

    def measure(self, most: int = MOST_BYTES) -> Link:
        """Send ever larger messages, of at most so many bytes for each rank; collective."""
        empty = min(self._seconds(1) for _ in range(3))
        # Unless a sender waits for the receiver's announcement, a message crosses the link once.
        latency = empty / 2 if self.across.announces_receives else empty
        enough = max(_SECONDS, _ROUND_TRIPS * 2 * latency)
        size = max(1, _FIRST_BYTES // self.ranks)
        while True:
            taken = self._seconds(size)
            if taken >= enough or size >= most:  # a second one tells a slow link from a hiccup
                taken = min(taken, self._seconds(size))
            if taken >= enough or size >= most:
                return Link(self.ranks * size / max(taken - empty, taken / 4), latency)
            growth = min(_LEAST_GROWTH * enough / taken, _MOST_GROWTH)
            size = min(math.ceil(growth * size), most)

    @torch.inference_mode(False)  # other threads write to the messages
    def _seconds(self, size: int) -> float:
        """Return the time in which each rank sends so many bytes to its counterparts."""
        across = self.across
        shape = 2, across.size, math.ceil(size / (across.size - 1))
        device = self.device if across.waits_on_device else "cpu"
        sends, receives = torch.zeros(shape, dtype=torch.uint8, device=device)
        self.largest([0])  # a barrier
        begun = time.perf_counter()
        self.start_all_to_all(sends.unbind(), receives.unbind()).wait()
        receives[0, 0].item()  # waits for a GPU
        (slowest,) = self.largest([time.perf_counter() - begun])
        return slowest


def largest(context: Any, values: Sequence[float]) -> list[float]:
    """Return the largest value of all ranks for each of these.

    Of a ``Context`` it needs ``transport`` and ``shards``.
    """
    found = list(values)
    for level in (context.shards, *context.transport.levels()):
        found = gather_numbers(level, found).amax(0).tolist()
    return found


def small_probe(context: Any, parameters: Sequence[Tensor]) -> float | None:
    """Return the bandwidth for the log's estimate of DDP, with a fraction of one step's bytes.

    Of a ``Context`` it needs ``transport``, ``shards`` and ``job``.
    """
    if context.transport.size == 1:
        return None
    (size,) = largest(context, [sum(each.nbytes for each in parameters)])
    ranks = context.job.ranks_per_worker
    across = cast(PointToPoint, context.transport.levels()[-1])
    device = next((each.device for each in parameters if each.is_cuda), torch.device("cpu"))
    probe = Probe(across, across.start_all_to_all, partial(largest, context), ranks, device)
    return probe.measure(min(math.ceil(size / _SMALL_PROBES / ranks), MOST_BYTES)).bandwidth
