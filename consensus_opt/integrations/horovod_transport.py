"""Horovod as a transport: see :mod:`consensus_opt.backends.horovod.transport`."""

from consensus_opt.backends.horovod.transport import HorovodTransport

__all__ = ["HorovodTransport"]
