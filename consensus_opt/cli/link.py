"""How ``check`` measures the link between nodes, while all their ranks send."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_SMALLEST, _LARGEST = 1 << 14, 1 << 26
"""The least and the most bytes that a rank sends in one measurement."""
_ENOUGH = 0.4
"""Seconds that a transfer has to take for the initial burst to be negligible."""
_PEERS = 7
"""A rank sends to all other nodes at once, as in a round, but to at most so many."""


class Link(NamedTuple):
    """The slowest link between nodes; rates are bytes/s in each direction, and times are seconds.

    Attributes:
        bandwidth: Of a node, when all its ranks send.
        latency: One way.
        flows: The pairs of ranks that shared that bandwidth; each has one TCP connection.
    """

    bandwidth: float
    latency: float
    flows: int


def measure(transport: BackendTransport, nodes: Sequence[Sequence[int]], device: str) -> Link:
    """Let each rank send to its counterparts on the next nodes, all at once. Collective."""
    ranks = min(map(len, nodes))
    senders = [node[:ranks] for node in nodes]
    traffic = _Traffic(transport, senders, min(len(nodes) - 1, _PEERS), device)
    # Headers are sent from the host, which may use another network than NCCL.
    latency = max(replace(traffic, device=each).latency() for each in sorted({device, "cpu"}))
    return Link(traffic.bandwidth(), latency, ranks * traffic.peers)


@dataclass(frozen=True)
class _Traffic:
    """These ranks of each node send to their counterparts on the next ``peers`` nodes.

    All methods are collective over the whole transport, and return the same on all ranks.
    """

    transport: BackendTransport
    nodes: Sequence[Sequence[int]]
    peers: int
    device: str

    def latency(self) -> float:
        """Return the seconds one way; gloo sends a message only once its receiver has asked."""
        over_gloo = isinstance(self.transport, TorchTransport) and self.device == "cpu"
        return self._seconds(1, 10).min().item() / (2 if over_gloo else 1)

    def bandwidth(self) -> float:
        """Return the bytes/s of the slowest node, without the time that an empty message takes."""
        empty = self._seconds(1, 3).min().item()
        size = _SMALLEST
        while size < _LARGEST and any(
            self._seconds(size, 1).item() < _ENOUGH + 2 * empty for _ in range(2)
        ):
            size *= 2
        # A rank that starts early has its node's link to itself: time from the first to the last.
        starts, ends = self._transfer(size, 4).unbind(-1)
        spans = [ends[[*node]].amax(0) - starts[[*node]].amin(0) for node in self.nodes]
        busy = torch.stack(spans).amax(0).min().item()
        return len(self.nodes[0]) * size / max(busy - empty, busy / 4)

    def _seconds(self, size: int, repetitions: int) -> Tensor:
        """Return the time of the slowest rank in each repetition."""
        return self._transfer(size, repetitions).diff().amax(0).flatten()

    def _transfer(self, size: int, repetitions: int) -> Tensor:
        """Return each start and end by its node's clock, shape ``(ranks, repetitions, 2)``."""
        shape = 2, self.peers, -(-size // self.peers)
        data, buffers = torch.zeros(shape, dtype=torch.uint8, device=self.device)
        sends = list(zip(self._counterparts(1), data, strict=False))
        receives = list(zip(self._counterparts(-1), buffers, strict=False))
        times = []
        for _ in range(repetitions):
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
