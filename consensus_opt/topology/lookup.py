"""Look up a topology by the name that a command line or a configuration gives."""

import re

import networkx as nx

from consensus_opt.topology import graphs
from consensus_opt.topology.custom import FromGraph
from consensus_opt.topology.graphs import Topology

_NAMED: dict[str, Topology] = {
    "complete": graphs.Complete(),
    "ring": graphs.Ring(),
    "star": graphs.Star(),
    "torus": graphs.Torus(),
    "exponential": graphs.StaticExponential(),
    "one_peer_exponential": graphs.OnePeerExponential(),
    "base2": graphs.BaseGraph(),
}


def topology(spec: str | nx.Graph | Topology) -> Topology:
    """Return the topology that ``spec`` means.

    Args:
        spec: A topology; an undirected networkx graph over ranks 0..n-1; or a name: "complete",
            "ring", "star", "torus", "torus:4" (rows), "exponential", "one_peer_exponential",
            "base2" (k = 1), "base3", ...

    Raises:
        ValueError: If the name is not known, or the graph is refused by ``FromGraph``.
        TypeError: If ``spec`` is something else.
    """
    if isinstance(spec, Topology):
        return spec
    if isinstance(spec, nx.Graph):
        return FromGraph(spec)
    if not isinstance(spec, str):
        raise TypeError(
            f"a topology cannot be made from {type(spec).__name__}; it takes a name, a networkx "
            "graph or a Topology; write FromMatrix(weights) for a matrix, FromGraph(edges) for "
            "edges (both in consensus_opt.topology)"
        )
    if spec in _NAMED:
        return _NAMED[spec]
    if match := re.fullmatch(r"torus:(\d+)", spec):
        return graphs.Torus(int(match[1]))
    if match := re.fullmatch(r"base(\d+)", spec):
        return graphs.BaseGraph(int(match[1]) - 1)
    raise ValueError(
        f"the topology {spec!r} is not known; known are {', '.join(_NAMED)}, and with parameters "
        "torus:4 (rows) and base3; write one of these or pass a networkx graph over the ranks"
    )
