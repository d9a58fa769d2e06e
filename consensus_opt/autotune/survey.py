"""A survey: all ranks stop between two steps, share what each has seen, and probe their link.

All functions here are collective, and return the same on all ranks (contract C3).
"""

import math
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from consensus_opt.autotune.climb import Seen
from consensus_opt.autotune.ladder import Link
from consensus_opt.autotune.window import Timing
from consensus_opt.methods.motion import rounded
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring import data_skew
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_FIRST_BYTES, _MOST_BYTES = 1 << 13, 1 << 25
_SMALL_PROBES = 16
"""So many of a small probe's largest transfers make up the model."""
_LEAST_GROWTH, _MOST_GROWTH = 1.5, 8
_SECONDS = 0.03
"""A timed transfer lasts at least so long; a token bucket holds less."""
_ROUND_TRIPS = 6
"""It also lasts at least so many round trips, or TCP's slow start would hide the bandwidth."""


class Report(NamedTuple):
    """What a rank brings to a survey. Of each field, the largest value of all ranks counts.

    Attributes:
        steps: Those that it has counted; in ``hvd.join()`` it counts none.
        params: The values that a rank trains.
        kind: The index of the optimizer's kind.
        risk: The index of what speaks against local steps.
        is_examining: Whether it is still open if the optimizer has a trust ratio.
        lacks_matrices: Whether low-rank messages would be sent as signs.
        minus_room: The fp32 copies of its parameters for which it has memory, negated.
        has_skipped: Whether this step has overflowed, after which loss scales may yet change.
        is_frugal: Whether it still sends 2 bits; a smaller shard does so for longer.
        elapsed: The seconds since the training began.
        sent: The bytes that its worker has sent in them.
        is_untimed: Whether it has timed no step. Otherwise the last three are its ``Timing``.
        minus_messages: They are negated, because only the last rank waits for no other.
    """

    steps: float
    params: float
    kind: float
    risk: float
    is_examining: float
    lacks_matrices: float
    minus_room: float
    has_skipped: float
    is_frugal: float
    elapsed: float
    sent: float
    is_untimed: float
    seconds: float
    computed: float
    minus_messages: float

    @property
    def seen(self) -> Seen:
        timing = Timing(self.seconds, self.computed, -self.minus_messages)
        known = None if self.is_untimed else timing
        return Seen(int(self.steps), known, self.elapsed, self.sent, bool(self.is_examining))


def largest(context: Context, values: Sequence[float]) -> list[float]:
    """Return the largest value of all ranks for each of these."""
    found = list(values)
    for level in (context.shards, *context.transport.levels()):
        found = gather_numbers(level, found).amax(0).tolist()
    return found


def compare_data(context: Context, sketches: Sequence[Tensor]) -> data_skew.DataSkew:
    """Judge the workers' data, given this rank's sketches of its gradients in the latest steps."""
    *inside, across = context.transport.levels()
    shape = *across.batch, data_skew.STEPS, data_skew.WIDTH
    own = torch.zeros(shape, dtype=torch.float32, device="cpu")
    for row, sketch in zip(reversed(own.unbind(-2)), reversed(sketches), strict=False):
        row.copy_(sketch)
    own = own.flatten(-2)
    for level in (context.shards, *inside):
        own = level.gather(own).sum(0)
    rows = across.gather(own).view(across.size, data_skew.STEPS, data_skew.WIDTH)
    found = data_skew.DataSkew()
    for step in rows.double().unbind(1):
        found.add(step.numpy())
    return found


def small_probe(context: Any, parameters: Sequence[Tensor]) -> float | None:
    """Return the bandwidth for the log's estimate of DDP, with a fraction of one step's bytes.

    Of a ``Context`` it needs ``transport``, ``shards`` and ``job``.
    """
    if context.transport.size == 1:
        return None
    (size,) = largest(context, [sum(each.nbytes for each in parameters)])
    most = math.ceil(size / _SMALL_PROBES / context.job.ranks_per_worker)
    device = next((each.device for each in parameters if each.is_cuda), torch.device("cpu"))
    link, _ = probe(context, device, min(most, _MOST_BYTES))
    return link.bandwidth


def probe(context: Context, device: torch.device, most: int = _MOST_BYTES) -> tuple[Link, float]:
    """Time the link as all ranks use it together. Also return the seconds that this has taken."""
    across = cast(PointToPoint, context.transport.levels()[-1])
    if not across.waits_on_device:
        device = torch.device("cpu")
    times = []

    def seconds(size: int) -> float:
        times.append(_transfer(context, across, size, device))
        return times[-1]

    empty = min(seconds(1) for _ in range(3))
    # Unless a sender waits for the receiver's announcement, a message crosses the link only once.
    latency = empty / 2 if across.announces_receives else empty
    enough = max(_SECONDS, _ROUND_TRIPS * 2 * latency)
    size = _FIRST_BYTES // context.job.ranks_per_worker
    while True:
        taken = seconds(size)
        if taken >= enough or size >= most:  # a second one tells a slow link from a hiccup
            taken = min(taken, seconds(size))
        if taken >= enough or size >= most:
            break
        growth = min(_LEAST_GROWTH * enough / taken, _MOST_GROWTH)
        size = min(math.ceil(growth * size), most)
    bandwidth = context.job.ranks_per_worker * size / max(taken - empty, taken / 4)
    return Link(rounded(bandwidth), rounded(latency)), sum(times) + 2 * len(times) * empty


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
