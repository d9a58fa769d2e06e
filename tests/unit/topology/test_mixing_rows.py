"""A rank receives by its row of a mixing matrix, and sends by its column."""

from __future__ import annotations

import networkx as nx

from consensus_opt.topology import Ring


def test_a_graph_with_one_way_links_sends_to_those_that_receive() -> None:
    class OneWay(Ring):
        def _graph(self, n: int) -> nx.Graph:
            return nx.cycle_graph(n, nx.DiGraph)

    assert OneWay().mixing(5).receives(0) == ((1, 0.5),)
    assert OneWay().mixing(5).sends(0) == (4,)
