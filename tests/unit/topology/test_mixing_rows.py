"""A rank builds its own row of a mixing matrix, and gets what the whole matrix holds."""

from __future__ import annotations

import pickle
import tracemalloc
from dataclasses import replace

import networkx as nx
import pytest

from consensus_opt import gossip_sgd
from consensus_opt.topology import MixingMatrix, Ring, topology
from consensus_opt.transports.transport import terms

NAMES = ("ring", "one_peer_exponential", "exponential", "torus", "star", "complete", "base2")


@pytest.mark.parametrize("name", NAMES)
def test_a_cycle_of_4096_workers_takes_a_rank_under_10_mb(name: str) -> None:
    method, n = gossip_sgd(name), 4096
    tracemalloc.start()
    try:
        method.validate(n)
        for phase in range(topology(name).cycle(n)):
            (mixing,) = method.average.matrices(n, phase)
            assert mixing.n == n
            assert terms(mixing, 7)
            assert mixing.sends(7)
        assert tracemalloc.get_traced_memory()[1] < 10e6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("n", [1, 2, 7, 12])
def test_rows_and_columns_are_those_of_the_dense_matrix(name: str, n: int) -> None:
    def lines(mixing: MixingMatrix) -> list[object]:
        return [(mixing.self_weight(m), mixing.receives(m), mixing.sends(m)) for m in range(n)]

    for phase in range(topology(name).cycle(n)):
        lazy = topology(name)._matrix(n, phase)
        with pytest.raises(IndexError):
            lazy.sends(n)
        assert lines(lazy) == lines(pickle.loads(pickle.dumps(lazy))) == lines(replace(lazy))


def test_a_graph_with_one_way_links_sends_to_those_that_receive() -> None:
    class OneWay(Ring):
        def _graph(self, n: int) -> nx.Graph:
            return nx.cycle_graph(n, nx.DiGraph)

    assert OneWay().mixing(5).receives(0) == ((1, 0.5),)
    assert OneWay().mixing(5).sends(0) == (4,)
