"""How ``check`` measures the link between nodes: with all ranks, in one flow, and after a pause."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.cli.units import scaled
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

PAUSE, LONGEST_PAUSE = 1.0, 4.0
"""The default pause in seconds, and the longest one: by then TCP has reset its window anyway."""
_SMALLEST, _LARGEST = 1 << 14, 1 << 26
"""The least and the most bytes that a rank sends in one measurement."""
_ENOUGH = 0.4
"""Seconds that a transfer has to take for the initial burst to be negligible."""
_PEERS = 7
"""A rank sends to all other nodes at once, as in a round, but to at most this many."""
_RAMP = 20
"""TCP regains its window within this many round trips."""
_NEGLIGIBLE = 0.02
"""A delay below this fraction of a step is ignored."""


class Link(NamedTuple):
    """The slowest link between nodes; rates are bytes/s in each direction, and times are seconds.

    Attributes:
        bandwidth: The rate of a node, when all its ranks send.
        latency: The time that an empty message takes one way.
        flows: The pairs of ranks that shared that bandwidth; each has one TCP connection.
        flow: The rate of one such pair alone.
        pause: How long the link was silent before ``slow_start`` was measured.
        slow_start: How much longer a message took after that pause.
    """

    bandwidth: float
    latency: float
    flows: int
    flow: float
    pause: float = 0.0
    slow_start: float = 0.0

    def describe(self) -> str:
        total, flow = (scaled(8 * rate, "bit/s") for rate in (self.bandwidth, self.flow))
        lines = [f"Between nodes: {total} each way, latency {scaled(self.latency, 's')}."]
        if self.flows > 1:
            lines += [f"  That is the sum of {self.flows} flows; one flow alone carries {flow}."]
        if self.pause:
            longer = f"{scaled(self.slow_start, 's')} longer" if self.slow_start else "no longer"
            lines += [f"  After a pause of {scaled(self.pause, 's')}, a message takes {longer}."]
        return "\n".join(lines)


def measure(
    transport: BackendTransport, nodes: Sequence[Sequence[int]], device: str, pause: float
) -> Link:
    """Let each rank send to its counterparts on the next nodes, all at once. Collective."""
    ranks = min(map(len, nodes))
    senders = [node[:ranks] for node in nodes]
    together = _Traffic(transport, senders, min(len(nodes) - 1, _PEERS), device)
    # Headers are sent from the host, which may use another network than NCCL.
    latency = max(replace(together, device=kind).latency() for kind in sorted({device, "cpu"}))
    bandwidth = together.bandwidth()
    alone = _Traffic(transport, [node[:1] for node in nodes], 1, device)
    flows = ranks * together.peers
    flow = alone.bandwidth(at_least=bandwidth / flows) if flows > 1 else bandwidth
    link = Link(bandwidth, latency, flows, flow)
    round_trip, pause = 2 * latency, min(pause, LONGEST_PAUSE)
    if _RAMP * round_trip < _NEGLIGIBLE * pause:
        return link
    window = _clamped(bandwidth * round_trip / ranks)
    added = min(together.added_by(pause, window), _RAMP * round_trip)
    is_noise = added < max(round_trip / 2, _NEGLIGIBLE * pause)
    return link._replace(pause=pause, slow_start=0.0 if is_noise else added)


def _clamped(size: float) -> int:
    return min(max(_SMALLEST, round(size)), _LARGEST)


@dataclass(frozen=True)
class _Traffic:
    """A pattern of traffic: the ranks in ``nodes`` send to the next ``peers`` nodes.

    Each rank sends to the ranks at its own position in those nodes. All methods are collective over
    the whole transport, and return the same on all ranks.
    """

    transport: BackendTransport
    nodes: Sequence[Sequence[int]]
    peers: int
    device: str

    def latency(self) -> float:
        """Return the seconds one way; gloo sends a message only once its receiver has asked."""
        over_gloo = isinstance(self.transport, TorchTransport) and self.device == "cpu"
        return self._seconds(1, 10).min().item() / (2 if over_gloo else 1)

    def bandwidth(self, at_least: float = 0.0) -> float:
        """Return the bytes/s of the slowest node, without the time that an empty message takes."""
        empty = self._seconds(1, 3).min().item()
        size = _clamped(at_least * _ENOUGH)
        while size < _LARGEST and any(
            self._seconds(size, 1).item() < _ENOUGH + 2 * empty for _ in range(2)
        ):
            size = _clamped(2 * size)
        # A rank that starts early has its node's link to itself: time from the first to the last.
        starts, ends = self._transfer(size, 4).unbind(-1)
        spans = [ends[[*node]].amax(0) - starts[[*node]].amin(0) for node in self.nodes]
        busy = torch.stack(spans).amax(0).min().item()
        return len(self.nodes[0]) * size / max(busy - empty, busy / 4)

    def added_by(self, pause: float, size: int) -> float:
        """Return how much longer ``size`` bytes of each rank take after a pause than without."""
        warm = self._seconds(size, 5).median()
        return (self._seconds(size, 3, pause).median() - warm).item()

    def _seconds(self, size: int, repetitions: int, pause: float = 0.0) -> Tensor:
        """Return the time of the slowest rank in each repetition."""
        return self._transfer(size, repetitions, pause).diff().amax(0).flatten()

    def _transfer(self, size: int, repetitions: int, pause: float = 0.0) -> Tensor:
        """Return each start and end by its node's clock, shape ``(ranks, repetitions, 2)``."""
        shape = 2, self.peers, -(-size // self.peers)
        data, buffers = torch.zeros(shape, dtype=torch.uint8, device=self.device)
        sends = list(zip(self._counterparts(1), data, strict=False))
        receives = list(zip(self._counterparts(-1), buffers, strict=False))
        times = []
        for _ in range(repetitions):
            time.sleep(pause)
            gather_numbers(self.transport, [0])  # a barrier
            start = time.perf_counter()
            self.transport.post(sends, receives).wait()
            buffers[-1, -1].item()  # waits for a GPU
            times += [start, time.perf_counter()]
        return gather_numbers(self.transport, times).view(-1, repetitions, 2)

    def _counterparts(self, direction: int) -> list[int]:
        """Return this rank's peers on the next or the previous nodes; none if it does not send."""
        rank, hops = self.transport.rank, range(1, self.peers + 1)
        rings = [ring for ring in zip(*self.nodes, strict=True) if rank in ring]
        return [r[(r.index(rank) + direction * hop) % len(r)] for r in rings for hop in hops]
