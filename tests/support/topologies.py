"""Topologies for tests, and what their matrices do."""

import networkx as nx
import numpy as np
import torch

from consensus_opt.topology import (
    BaseGraph,
    Complete,
    MixingMatrix,
    OnePeerExponential,
    Ring,
    Star,
    StaticExponential,
    Topology,
    Torus,
)
from consensus_opt.transports import Transport

SIZES = [1, 2, 3, 5, 8, 12, 25, 64]
FOR_ANY_SIZE = [
    Complete(),
    Ring(),
    Star(),
    Torus(),
    StaticExponential(),
    OnePeerExponential(),
    BaseGraph(),
    BaseGraph(2),
    BaseGraph(3),
]
EVERY_CASE = [(t, n) for t in FOR_ANY_SIZE for n in SIZES]
A_GRAPH = nx.Graph([(0, 1), (1, 2), (2, 0), (2, 3)])
A_MATRIX = [[0.5, 0.5, 0.0], [0.0, 0.5, 0.5], [0.5, 0.0, 0.5]]


def exchange(transport: Transport, flat: torch.Tensor, mixing: MixingMatrix) -> None:
    """Gossip once, in place and bucket by bucket."""
    transport.wait_for_round()
    for part in flat.split(max(1, transport.bucket_bytes // flat.itemsize), dim=-1):
        transport.start_exchange(part, mixing, part).wait()


def matrices(topology: Topology, n: int) -> list[MixingMatrix]:
    """One cycle."""
    return [topology.mixing(n, phase) for phase in range(topology.cycle(n))]


def left_over(topology: Topology, n: int, phases: int) -> float:
    """||W ... W - J||_2, what is left of the worst difference between workers."""
    total = np.eye(n)
    for phase in range(phases):
        total = topology.mixing(n, phase).weights @ total
    return float(np.linalg.norm(total - 1 / n, 2))


def peers(matrix: MixingMatrix, rank: int) -> set[int]:
    return {peer for peer, _ in matrix.receives(rank)}
