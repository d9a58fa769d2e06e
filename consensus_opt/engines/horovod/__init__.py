"""The adapter of Horovod. It replaces ``horovod.torch``, and passes on all names it lacks.

- ``optimizer``: ``DistributedOptimizer``.
- ``options``: checks the arguments that configure Horovod's own all-reduce.
- ``engine``: finds the names of the parameters, and the workers after a reset of ``hvd.elastic``.
- ``state``: Horovod's functions that replace weights.
"""

import os
from typing import Any

from consensus_opt.backends.gradients.coordinator import unguarded
from consensus_opt.backends.horovod.gloo import BesideHorovod
from consensus_opt.backends.horovod.guards import guarded, needs_guard
from consensus_opt.backends.horovod.join import join
from consensus_opt.backends.horovod.transport import HorovodPeerError, HorovodTransport, hvd
from consensus_opt.engines.horovod.optimizer import DistributedOptimizer
from consensus_opt.engines.horovod.state import broadcast_parameters
from consensus_opt.transports.pipeline import finish_rounds

__all__ = [
    "DistributedOptimizer",
    "HorovodPeerError",
    "HorovodTransport",
    "broadcast_parameters",
    "join",
    "shutdown",
]

# With replica_size, HorovodTransport adds process sets, which need this variable in hvd.init().
# It costs an allgather in each cycle, so it stays unset where replica_size is of no use.
_ONE_RANK_PER_NODE = os.getenv("HOROVOD_CROSS_SIZE") == os.getenv("HOROVOD_SIZE", "unknown")
if os.getenv("HOROVOD_ELASTIC") != "1" and not _ONE_RANK_PER_NODE:
    os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    found = getattr(hvd, name)
    return guarded(name, found) if needs_guard(name) else found


def shutdown() -> None:
    """Complete the rounds in flight, then shut Horovod down, which ends it for all ranks."""
    finish_rounds(HorovodTransport.backend)
    finish_rounds(BesideHorovod.backend)
    with unguarded():
        hvd.shutdown()
