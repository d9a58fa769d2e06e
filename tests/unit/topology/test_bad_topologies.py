"""Topologies that cannot work are refused, and the error says what to write instead."""

import re
from collections.abc import Callable

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus_opt.topology import (
    BaseGraph,
    FromGraph,
    FromMatrix,
    Ring,
    Topology,
    Torus,
    topology,
)
from tests.support.thoroughness import examples
from tests.support.topologies import A_GRAPH, A_MATRIX, peers


@pytest.mark.parametrize(
    ("topology", "n", "message"),
    [
        (
            Ring(),
            0,
            r"number of workers is 0; it must be an integer of at least 1; write 1 or more",
        ),
        (BaseGraph(), -3, r"number of workers is -3; .*at least 1"),
        (
            Torus(5),
            12,
            r"torus of 5 rows does not fit 12 workers; .*must divide.*; write Torus\(\)",
        ),
        (FromGraph(A_GRAPH), 5, r"FromGraph has 4 ranks and does not fit 5 workers; start 4 w"),
        (FromMatrix(A_MATRIX), 4, r"FromMatrix has 3 ranks and does not fit 4 workers; start 3 w"),
    ],
    ids=str,
)
def test_a_number_of_workers_that_does_not_fit_says_which_do(
    topology: Topology, n: int, message: str
) -> None:
    for ask in (topology.validate, topology.mixing):
        with pytest.raises(ValueError, match=message):
            ask(n)


@pytest.mark.parametrize("n", [2.0, True, "2", None, np.array([1, 2])], ids=str)
def test_a_number_of_workers_of_the_wrong_kind_is_refused(n: int) -> None:
    Ring().mixing(2)  # the cache would take 2.0 for this
    for ask in (Ring().validate, Ring().mixing):
        with pytest.raises(TypeError, match=r"number of workers is .*; it must be an integer of"):
            ask(n)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Torus(0), "number of rows of a torus is 0; it must be an integer of at least 1"),
        (lambda: BaseGraph(0), r"k of a Base-\(k\+1\) graph is 0; it must be"),
        (lambda: topology("base1"), r"k of a Base-\(k\+1\) graph is 0; it must be"),
    ],
)
def test_bad_configuration_fails_at_construction(
    make: Callable[[], Topology], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        make()


def test_configuration_of_the_wrong_kind_fails_at_construction() -> None:
    with pytest.raises(TypeError, match=r"rows of a torus is 2\.0; it must be an integer"):
        Torus(2.0)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        (
            nx.Graph([(0, 1), (2, 3), (3, 4)]),
            r"into 2 components; it must be connected.*; add .*as \(0, 2\)",
        ),
        (nx.empty_graph(2), r"falls into 2 components; it must be connected.* as \(0, 1\)"),
        (nx.DiGraph([(0, 1)]), r"directed graph; it must be undirected.*; write .*to_undirected"),
        (nx.Graph([(1, 2)]), r"2 nodes, but no node 0; .* exactly .* 0\.\.n-1, .* write .*relabel"),
        (nx.Graph([("a", "b")]), r"2 nodes, but no node 0; they must be exactly the ranks"),
    ],
    ids=str,
)
def test_a_graph_that_cannot_work_is_refused(graph: nx.Graph, message: str) -> None:
    for make in (FromGraph, topology):
        with pytest.raises(ValueError, match=message):
            make(graph)


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        (
            np.eye(3),
            r"never agree .*lambda_2 = 1.*; it must connect them all.*; write \(W \+",
        ),
        ([[1.5, -0.5], [-0.5, 1.5]], r"weight \[0, 1\] .* is -0\.5; weights must be >= 0; write F"),
        (
            np.roll(np.eye(3), 1, axis=1),
            r"never agree .*; .* some must keep a part of their own; write \(W \+ I\)/2",
        ),
    ],
)
def test_a_matrix_that_never_agrees_is_refused(weights: np.ndarray, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        FromMatrix(weights)


def test_one_worker_may_come_as_a_graph_or_matrix() -> None:
    for alone in (FromGraph(nx.empty_graph(1)), FromMatrix([[1.0]])):
        np.testing.assert_array_equal(alone.mixing(1).weights, [[1.0]])


@given(n=st.integers(2, 12), seed=st.integers(0, 10_000))
@examples(50)
def test_a_connected_graph_mixes_and_a_disconnected_one_is_refused(n: int, seed: int) -> None:
    graph = nx.gnp_random_graph(n, 0.35, seed=seed)
    if nx.is_connected(graph):
        matrix = FromGraph(graph).mixing(n)
        assert matrix.lambda_2 < 1
        assert all(peers(matrix, rank) == set(graph[rank]) for rank in range(n))
    else:
        with pytest.raises(ValueError, match="components"):
            FromGraph(graph)


def test_the_advice_for_nodes_that_are_strings_keeps_the_links() -> None:
    lines = ["0 2", "2 1", "1 3", "3 0"]
    graph = nx.parse_edgelist(lines)
    with pytest.raises(ValueError, match="nodetype=int") as raised:
        FromGraph(graph)
    names = {"networkx": nx, "graph": graph, "ranks": {str(m): m for m in range(4)}}
    calls = re.findall(r"networkx\.\w+\(.*?\)", str(raised.value))
    followed = [*(eval(call, names) for call in calls), nx.parse_edgelist(lines, nodetype=int)]
    assert [FromGraph(each).edges for each in followed] == [((0, 2), (0, 3), (1, 2), (1, 3))] * 3
