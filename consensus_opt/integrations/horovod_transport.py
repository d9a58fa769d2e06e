"""Horovod as a transport: see :mod:`consensus_opt.backends.horovod`."""

from consensus_opt.backends.horovod import HorovodPeerError, HorovodTransport, hvd, initialization

__all__ = ["HorovodPeerError", "HorovodTransport", "hvd", "initialization"]
