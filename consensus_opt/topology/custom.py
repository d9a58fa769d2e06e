"""Topologies made from a user's own graph or matrix.

Both are validated at construction: otherwise a mistake shows only as a model that does not learn.
"""

from collections.abc import Iterable
from dataclasses import dataclass

import networkx as nx
import numpy as np
import numpy.typing as npt

from consensus_opt.topology.graphs import Topology, Undirected
from consensus_opt.topology.mixing_matrix import MixingMatrix


class _FixedSize(Topology):
    """A topology made from data, for ``n`` workers."""

    n: int

    def validate(self, n: int) -> None:
        super().validate(n)
        if n != self.n:
            raise ValueError(
                f"{type(self).__name__} has {self.n} ranks and does not fit {n} workers; start "
                f"{self.n} workers, or write {type(self).__name__}(...) with ranks 0..{n - 1}"
            )


@dataclass(frozen=True, init=False)
class FromGraph(Undirected, _FixedSize):
    """A connected undirected graph of your own, with Metropolis-Hastings weights.

    Edge attributes are not read (``FromMatrix`` takes weights); self-loops and parallel edges are
    ignored. An empty edge list means a single worker.

    Attributes:
        edges: Sorted pairs of ranks i < j.

    Raises:
        ValueError: If the graph is directed or disconnected, or its nodes are not exactly 0..n-1.
    """

    edges: tuple[tuple[int, int], ...]

    def __init__(self, edges: nx.Graph | Iterable[tuple[int, int]]) -> None:
        if isinstance(edges, nx.DiGraph):
            raise ValueError(
                "FromGraph was given a directed graph; it must be undirected, as both ends average;"
                " write FromGraph(graph.to_undirected()), or FromMatrix(weights) for one-way links"
            )
        graph = nx.Graph(edges) or nx.empty_graph(1)
        if missing := set(range(len(graph))) - set(graph):
            raise ValueError(
                f"the graph has {len(graph)} nodes, but no node {min(missing)}; they must be "
                "exactly the ranks 0..n-1, as integers; if they are strings such as '0', write "
                "networkx.relabel_nodes(graph, int) or read the file with nodetype=int; otherwise "
                "write networkx.relabel_nodes(graph, ranks) with a dict from each node to its rank"
            )
        first, *others = (min(component) for component in nx.connected_components(graph))
        if others:
            raise ValueError(
                f"the graph falls into {1 + len(others)} components; it must be connected, or "
                f"workers never agree; add edges between them, such as ({first}, {others[0]})"
            )
        pairs = {(int(min(edge)), int(max(edge))) for edge in graph.edges() if edge[0] != edge[1]}
        object.__setattr__(self, "edges", tuple(sorted(pairs)))
        object.__setattr__(self, "n", len(graph))

    def _graph(self, n: int) -> nx.Graph:
        return nx.Graph(self.edges) or nx.empty_graph(1)


@dataclass(frozen=True, init=False)
class FromMatrix(_FixedSize):
    """A mixing matrix of your own, symmetric or not, as an array or as nested lists.

    Attributes:
        weights: W as a tuple of rows.

    Raises:
        ValueError: Unless W is square and non-negative, has at most 8,192 rows, and its rows and
            columns sum to 1 within 1e-9. Also if W never reaches consensus, because it is
            disconnected or a permutation.
    """

    weights: tuple[tuple[float, ...], ...]

    def __init__(self, weights: npt.ArrayLike) -> None:
        # Adding 0.0 turns -0.0 into 0.0: equal matrices must have equal reprs.
        mixing = MixingMatrix(np.asarray(weights, dtype=np.float64) + 0.0)
        matrix = mixing.weights
        if (matrix < 0.0).any():
            i, j = (int(index) for index in np.argwhere(matrix < 0.0)[0])
            raise ValueError(
                f"weight [{i}, {j}] of the matrix is {matrix[i, j]:g}; weights must be >= 0; write "
                "FromGraph(graph), which chooses such weights for the edges of a graph"
            )
        if mixing.lambda_2 > 1 - 1e-9:
            raise ValueError(
                "workers never agree under this matrix (lambda_2 = 1); it must connect them all, "
                "and some must keep a part of their own; write (W + I)/2 for a connected W"
            )
        object.__setattr__(self, "weights", tuple(tuple(row) for row in matrix.tolist()))
        object.__setattr__(self, "n", mixing.n)

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        return MixingMatrix(np.array(self.weights))
