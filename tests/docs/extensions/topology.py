"""A topology of your own: a ring with chords, which mixes faster than a ring or a torus."""

from dataclasses import dataclass
from math import ceil, log

import networkx as nx

from consensus_opt import gossip_sgd
from consensus_opt.topology import Ring, Topology, Torus
from consensus_opt.topology.graphs import Undirected


@dataclass(frozen=True)
class ChordalRing(Undirected):
    """A ring whose ranks also have neighbours about ``sqrt(n)`` places ahead and back."""

    def _graph(self, n: int) -> nx.Graph:
        return nx.circulant_graph(n, [1, round(n**0.5)])


method = gossip_sgd(ChordalRing())


def exchanges(topology: Topology) -> int:
    """Return the exchanges that leave an eighth of any differences between 61 workers."""
    return ceil(log(1 / 8) / log(topology.mixing(61).lambda_2))


# 61 is a prime number, for which a torus is no better than a ring.
for topology in Ring(), Torus(), ChordalRing():
    print(topology, "needs", exchanges(topology), "exchanges")
assert exchanges(ChordalRing()) < exchanges(Torus()) / 10
