"""Communication graphs over the workers, their mixing matrices and spectra.

Only numpy and networkx are used here. :func:`topology` takes a name or a graph; ``graphs`` has the
named topologies, ``custom`` those made from a user's graph or matrix.
"""

from consensus_opt.topology.custom import FromGraph, FromMatrix
from consensus_opt.topology.graphs import (
    BaseGraph,
    Complete,
    OnePeerExponential,
    Ring,
    Star,
    StaticExponential,
    Topology,
    Torus,
)
from consensus_opt.topology.lookup import topology
from consensus_opt.topology.mixing_matrix import MixingMatrix

__all__ = [
    "BaseGraph",
    "Complete",
    "FromGraph",
    "FromMatrix",
    "MixingMatrix",
    "OnePeerExponential",
    "Ring",
    "Star",
    "StaticExponential",
    "Topology",
    "Torus",
    "topology",
]
