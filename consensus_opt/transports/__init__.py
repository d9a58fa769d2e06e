"""The interface through which workers reach each other, and all that needs no backend.

The transports that use a network (torch.distributed, Horovod and MPI) are in ``backends/``.
"""

from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.stacked import StackedTransport
from consensus_opt.transports.transport import Pending, SoloTransport, Transport, all_reduce_bytes

__all__ = [
    "HierarchicalTransport",
    "Pending",
    "SoloTransport",
    "StackedTransport",
    "Transport",
    "all_reduce_bytes",
]
