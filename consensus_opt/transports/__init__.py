"""The interface through which workers reach each other.

The transports that use a network (torch.distributed, Horovod and MPI) are in ``backends/``. This
package has what does not depend on a backend:

- ``transport`` and ``point_to_point``: the interfaces that a backend implements.
- ``hierarchical`` and ``stacked``: transports for workers of several ranks, and for simulations.
- ``buckets`` and ``pipeline``: cut the parameters into messages, and keep some of them in flight.
- ``plain_values``: sends Python values without unpickling them.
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
