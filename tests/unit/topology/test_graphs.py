"""Each topology's peers and weights, and how soon products of its matrices reach the mean."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus_opt.topology import (
    BaseGraph,
    FromGraph,
    OnePeerExponential,
    Ring,
    Star,
    StaticExponential,
    Topology,
    Torus,
)
from consensus_opt.topology.base_graph import base_graph
from tests.support.thoroughness import examples
from tests.support.topologies import A_GRAPH, SIZES, left_over, matrices, peers

# Graphs


@pytest.mark.parametrize(
    ("topology", "n", "rank", "neighbours"),
    [
        (Ring(), 2, 0, [1]),
        (Ring(), 5, 0, [1, 4]),
        (Star(), 5, 0, [1, 2, 3, 4]),
        (Star(), 5, 3, [0]),
        (Torus(3), 12, 5, [1, 4, 6, 9]),
        (Torus(3), 12, 0, [1, 3, 4, 8]),
        (Torus(2), 8, 0, [1, 3, 4]),
        (Torus(1), 2, 0, [1]),
        (Torus(2), 4, 0, [1, 2]),
        (Torus(), 7, 0, [1, 6]),
        (StaticExponential(), 6, 5, [0, 1, 3]),
        (StaticExponential(), 2, 1, [0]),
        (FromGraph(A_GRAPH), 4, 2, [0, 1, 3]),
    ],
    ids=str,
)
def test_neighbours(topology: Topology, n: int, rank: int, neighbours: list[int]) -> None:
    assert sorted(peers(topology.mixing(n), rank)) == neighbours


@pytest.mark.parametrize("topology", [Ring(), Torus(), Torus(2)], ids=str)
def test_a_side_of_two_counts_a_neighbour_once(topology: Topology) -> None:
    np.testing.assert_array_equal(topology.mixing(2).weights, np.full((2, 2), 0.5))


def test_torus_of_one_row_is_a_ring() -> None:
    np.testing.assert_array_equal(Torus().mixing(13).weights, Ring().mixing(13).weights)


def test_a_graph_gets_metropolis_hastings_weights() -> None:
    """w_ij = 1/(1 + max(d_i, d_j)), written out for a triangle with a tail."""
    expected = [
        [5 / 12, 1 / 3, 1 / 4, 0],
        [1 / 3, 5 / 12, 1 / 4, 0],
        [1 / 4, 1 / 4, 1 / 4, 1 / 4],
        [0, 0, 1 / 4, 3 / 4],
    ]
    np.testing.assert_allclose(FromGraph(A_GRAPH).mixing(4).weights, expected, atol=1e-15)


@pytest.mark.parametrize(("n", "rows"), [(1, 1), (8, 2), (12, 3), (13, 1), (36, 6)])
def test_a_torus_is_as_square_as_can_be(n: int, rows: int) -> None:
    np.testing.assert_array_equal(Torus().mixing(n).weights, Torus(rows).mixing(n).weights)


# One-peer exponential graphs


@pytest.mark.parametrize("n", [1, 2, 4, 8, 16, 32, 64])
def test_one_peer_reaches_the_mean_for_powers_of_two(n: int) -> None:
    assert OnePeerExponential().cycle(n) == max(1, round(math.log2(n)))
    assert left_over(OnePeerExponential(), n, OnePeerExponential().cycle(n)) < 1e-14


@pytest.mark.parametrize(
    ("n", "exchanges", "left"), [(6, 3, 0.217), (6, 6, 0.0469), (12, 4, 0.209), (12, 8, 0.0437)]
)
def test_one_peer_leaves_the_published_rest_otherwise(n: int, exchanges: int, left: float) -> None:
    assert exchanges % OnePeerExponential().cycle(n) == 0
    assert left_over(OnePeerExponential(), n, exchanges) == pytest.approx(left, rel=3e-3)


@pytest.mark.parametrize("n", SIZES[1:])
def test_one_peer_receives_half_from_the_rank_ahead(n: int) -> None:
    for phase in range(OnePeerExponential().cycle(n)):
        matrix = OnePeerExponential().mixing(n, phase)
        for rank in range(n):
            assert matrix.receives(rank) == (((rank + 2**phase) % n, 0.5),)
            assert matrix.sends(rank) == ((rank - 2**phase) % n,)


# Base-(k+1) graphs


@pytest.mark.slow
@pytest.mark.parametrize("k", range(1, 5))
def test_base_graph_reaches_the_mean_within_k_peers(k: int) -> None:
    for n in range(1, 71):
        cycle = BaseGraph(k).cycle(n)
        assert left_over(BaseGraph(k), n, cycle) < 1e-12
        for matrix in matrices(BaseGraph(k), n):
            assert max(len(matrix.receives(rank)) for rank in range(n)) <= k
            np.testing.assert_array_equal(matrix.weights, matrix.weights.T)


@pytest.mark.parametrize(
    ("n", "exchanges"),
    [(3, 3), (5, 5), (6, 4), (8, 3), (12, 5), (16, 4), (22, 8), (25, 9), (32, 5), (48, 7), (64, 6)],
)
def test_base_graph_has_the_published_length(n: int, exchanges: int) -> None:
    assert BaseGraph().cycle(n) == exchanges
    assert left_over(BaseGraph(), n, exchanges - 1) > 1e-3


def test_base_graph_of_smooth_numbers_is_a_hyper_hypercube() -> None:
    """As few phases as factors up to k + 1; 12 = 4 x 3 and 64 = 4 x 4 x 4."""
    assert [BaseGraph(3).cycle(n) for n in (4, 12, 64)] == [1, 2, 3]
    assert [BaseGraph(2).cycle(n) for n in (3, 9, 12)] == [1, 2, 3]


def test_base_graph_of_three_written_out() -> None:
    """3 = 2 + 1: the pair averages, rank 0 shares 1/3 with rank 2, and the pair averages again."""
    assert base_graph(3, 1) == (((0, 1, 1 / 2),), ((0, 2, 2 / 3),), ((0, 1, 1 / 2),))


@pytest.mark.slow
@given(n=st.integers(1, 150), k=st.integers(1, 8))
@examples(60)
def test_base_graph_links_each_pair_once_and_never_idles_all_ranks(n: int, k: int) -> None:
    phases = base_graph(n, k)
    for links in phases:
        pairs = {frozenset((i, j)) for i, j, _ in links}
        assert len(pairs) == len(links)
        assert all(0 <= i < n and 0 <= j < n and i != j and 0 < w < 1 for i, j, w in links)
        assert links or n == 1
    bound = 2 * math.log(n, k + 1) + 2
    assert len(phases) <= max(1, bound)
    assert left_over(BaseGraph(k), n, len(phases)) < 1e-12
