"""Topologies as values: equality and names."""

import copy
import pickle

import networkx as nx
import numpy as np
import pytest

from consensus_opt.topology import (
    BaseGraph,
    Complete,
    FromGraph,
    FromMatrix,
    OnePeerExponential,
    Ring,
    Star,
    StaticExponential,
    Topology,
    Torus,
    topology,
)
from tests.support.topologies import A_GRAPH, A_MATRIX, FOR_ANY_SIZE

# Values


DISTINCT = [
    *FOR_ANY_SIZE,
    Torus(2),
    FromGraph(A_GRAPH),
    FromGraph([(0, 1)]),
    FromMatrix(A_MATRIX),
    FromMatrix([[0.5, 0.5], [0.5, 0.5]]),
]


@pytest.mark.parametrize("topology", DISTINCT, ids=repr)
def test_repr_and_pickle_give_the_same_value_back(topology: Topology) -> None:
    for same in (
        eval(repr(topology)),
        pickle.loads(pickle.dumps(topology)),
        copy.deepcopy(topology),
    ):
        assert same == topology
        assert hash(same) == hash(topology)
        assert repr(same) == repr(topology)


def test_different_topologies_differ_in_value_and_repr() -> None:
    assert len(set(DISTINCT)) == len({repr(t) for t in DISTINCT}) == len(DISTINCT)


def test_repr_does_not_depend_on_how_the_same_value_was_given() -> None:
    backwards = nx.MultiGraph([(np.int64(3), 2), (0, 2), (1, 2), (2, 1), (1, 0), (0, 0)])
    assert repr(FromGraph(backwards)) == repr(FromGraph(A_GRAPH))
    assert repr(FromGraph(A_GRAPH)) == "FromGraph(edges=((0, 1), (0, 2), (1, 2), (2, 3)))"
    negative_zeros = np.array(A_MATRIX, dtype=np.float32)
    negative_zeros[negative_zeros == 0] = -0.0
    assert repr(FromMatrix(negative_zeros)) == repr(FromMatrix(A_MATRIX))
    assert repr(Torus(np.int64(2))) == "Torus(rows=2)"
    assert repr(BaseGraph(np.int32(2))) == "BaseGraph(k=2)"


# Names


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("complete", Complete()),
        ("ring", Ring()),
        ("star", Star()),
        ("torus", Torus()),
        ("torus:4", Torus(4)),
        ("exponential", StaticExponential()),
        ("one_peer_exponential", OnePeerExponential()),
        ("base2", BaseGraph(1)),
        ("base3", BaseGraph(2)),
        ("base12", BaseGraph(11)),
    ],
)
def test_a_name_means_a_topology(name: str, expected: Topology) -> None:
    assert topology(name) == expected


def test_topologies_and_graphs_resolve() -> None:
    assert topology(Torus(3)) == Torus(3)
    assert topology(A_GRAPH) == FromGraph(A_GRAPH)


@pytest.mark.parametrize("name", ["", "Ring", "rings", "torus:", "torus:4x2", "base", "base-2"])
def test_an_unknown_name_lists_the_known_ones(name: str) -> None:
    known = "complete, ring, star, torus, exponential, one_peer_exponential, base2"
    with pytest.raises(ValueError, match=f"'{name}' is not known; known are {known}.*; write one"):
        topology(name)


def test_another_type_is_refused() -> None:
    with pytest.raises(TypeError, match=r"from list; it takes .*; write FromMatrix\(weights\)"):
        topology([[1.0]])
