"""A replacement for ``horovod.torch``; whatever it does not define is Horovod's own."""

from consensus_opt.engines.horovod import (
    DistributedOptimizer,
    HorovodPeerError,
    HorovodTransport,
    broadcast_parameters,
    join,
    shutdown,
)
from consensus_opt.engines.horovod import __getattr__ as __getattr__

__all__ = [
    "DistributedOptimizer",
    "HorovodPeerError",
    "HorovodTransport",
    "broadcast_parameters",
    "join",
    "shutdown",
]
