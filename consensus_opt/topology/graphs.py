"""The ``Topology`` base class, and the named graphs.

A topology is a value that turns (number of workers, phase) into one doubly stochastic matrix, and
``repr`` writes it out in full, so that ranks can compare theirs.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

import networkx as nx
import numpy as np

from consensus_opt.errors import integer
from consensus_opt.topology.base_graph import base_graph
from consensus_opt.topology.mixing_matrix import MixingMatrix, check_limit


@dataclass(frozen=True)
class Topology(ABC):
    """A communication graph with weights, for every supported number of workers.

    Subclasses must be frozen dataclasses.

    Note:
        Topologies compare by value, can be pickled, and have a complete ``repr``. Matrices are
        cached by their fields. The limit is 32,768 workers, whose matrix takes 8 GiB.
    """

    def validate(self, n: int) -> None:
        """Raise ``ValueError`` (``TypeError``: no integer) if n workers are not supported."""
        name = "the number of workers of a topology"
        advice = "put more ranks into a worker with replica_size, or average without a topology"
        check_limit(integer(n, "the number of workers"), 32_768, name, advice)

    def cycle(self, n: int) -> int:
        """Return the number of phases after which the matrices repeat; 1 for a fixed graph."""
        return 1

    def mixing(self, n: int, phase: int = 0) -> MixingMatrix:
        """Return the matrix of the exchange numbered ``phase`` (0, 1, ...), from a bounded cache.

        Raises:
            TypeError: If n is not an integer.
            ValueError: If the topology does not support n workers.
        """
        self.validate(n)
        return _mixing(self, n, phase % self.cycle(n))

    @abstractmethod
    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        """Return the matrix; n fits, and 0 <= phase < cycle(n)."""


# 32 holds a cycle of every periodic topology up to n = 16384.
@lru_cache(maxsize=32)
def _mixing(topology: Topology, n: int, phase: int) -> MixingMatrix:
    return topology._matrix(n, phase)


class Undirected(Topology):
    """One fixed undirected graph with Metropolis-Hastings weights w_ij = 1/(1 + max(d_i, d_j))."""

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        graph = nx.convert_node_labels_to_integers(self._graph(n), ordering="sorted")
        peers = [set(graph[rank]) - {rank} for rank in range(n)]
        links = ((i, j) for i, own in enumerate(peers) for j in own)
        weighted = ((i, j, 1 / (1 + max(len(peers[i]), len(peers[j])))) for i, j in links)
        return _from_links(n, weighted)

    @abstractmethod
    def _graph(self, n: int) -> nx.Graph:
        """Return the graph; its sorted nodes are the ranks."""


@dataclass(frozen=True)
class Complete(Undirected):
    """All pairs of ranks are connected, weights 1/n: the exact mean in one exchange."""

    def _graph(self, n: int) -> nx.Graph:
        return nx.complete_graph(n)

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        return MixingMatrix(np.full((n, n), 1 / n))


@dataclass(frozen=True)
class Ring(Undirected):
    """Neighbours on a circle, weights 1/3: lambda_2 = (1 + 2 cos(2 pi/n))/3."""

    def _graph(self, n: int) -> nx.Graph:
        return nx.cycle_graph(n)


@dataclass(frozen=True)
class Star(Undirected):
    """Rank 0 is connected to all others, weights 1/n: lambda_2 = 1 - 1/n for n >= 3."""

    def _graph(self, n: int) -> nx.Graph:
        return nx.star_graph(n - 1)


@dataclass(frozen=True)
class Torus(Undirected):
    """A grid that wraps around: up to four neighbours. A torus of one row is a ring.

    Args:
        rows: Number of rows, which divides the number of workers; by default the most square grid.
    """

    rows: int | None = None

    def __post_init__(self) -> None:
        if self.rows is not None:
            object.__setattr__(self, "rows", integer(self.rows, "the number of rows of a torus"))

    def validate(self, n: int) -> None:
        super().validate(n)
        if self.rows is not None and n % self.rows:
            raise ValueError(
                f"a torus of {self.rows} rows does not fit {n} workers; the number of rows must "
                "divide that of workers; write Torus() for the most square one"
            )

    def _graph(self, n: int) -> nx.Graph:
        rows = self.rows or next(r for r in range(math.isqrt(n), 0, -1) if n % r == 0)
        return nx.grid_2d_graph(rows, n // rows, periodic=True)


@dataclass(frozen=True)
class StaticExponential(Topology):
    """Rank i weighs itself and ranks i + 1, i + 2, i + 4, ... (mod n) equally; directed.

    Source: Ying et al., NeurIPS 2021, on exponential graphs for decentralized training.
    """

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        return _circulant(n, [0, *(2**k for k in range(_doublings(n)))])


@dataclass(frozen=True)
class OnePeerExponential(Topology):
    """In phase k, rank i averages with rank i + 2^k (mod n): one message a rank, directed.

    Its cycle gives the exact mean if n is a power of two. Source: Ying et al., NeurIPS 2021.
    """

    def cycle(self, n: int) -> int:
        return max(1, _doublings(n))

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        return _circulant(n, [0, 2**phase % n])


@dataclass(frozen=True)
class BaseGraph(Topology):
    """The Base-(k+1) graph: at most k peers in a phase, the exact mean after a cycle, for every n.

    Source: Takezawa et al., NeurIPS 2023, arXiv 2305.11420; constructed in ``base_graph``.
    """

    k: int = 1

    def __post_init__(self) -> None:
        k = integer(self.k, "k of a Base-(k+1) graph", "BaseGraph(1), which is named 'base2'")
        object.__setattr__(self, "k", k)

    def cycle(self, n: int) -> int:
        self.validate(n)
        return len(base_graph(n, self.k))

    def _matrix(self, n: int, phase: int) -> MixingMatrix:
        links = base_graph(n, self.k)[phase]
        return _from_links(n, [*links, *((j, i, weight) for i, j, weight in links)])


def _doublings(n: int) -> int:
    """Return ceil(log2 n): how many powers of two lie below n."""
    return (n - 1).bit_length()


def _circulant(n: int, offsets: list[int]) -> MixingMatrix:
    """Return the matrix in which rank i weighs the ranks i + offset (mod n) equally."""
    first = np.bincount(offsets, minlength=n) / len(offsets)
    return MixingMatrix(np.stack([np.roll(first, rank) for rank in range(n)]))


def _from_links(n: int, links: Iterable[tuple[int, int, float]]) -> MixingMatrix:
    """Return the matrix in which, for each (i, j, w), rank i weighs j by w; it keeps the rest."""
    weights = np.zeros((n, n))
    for i, j, weight in links:
        weights[i, j] = weight
    np.fill_diagonal(weights, 1.0 - weights.sum(axis=1))
    return MixingMatrix(weights)
