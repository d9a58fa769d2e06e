"""How workers reach each other: one interface, whatever backend carries the messages."""

from consensus_opt.deprecation import moved
from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.stacked import StackedTransport
from consensus_opt.transports.transport import Pending, SoloTransport, Transport, all_reduce_bytes

__all__ = [
    "HierarchicalTransport",
    "Pending",
    "PointToPoint",
    "SoloTransport",
    "StackedTransport",
    "Transport",
    "all_reduce_bytes",
]
__getattr__ = moved(__name__)
