"""Horovod as a transport: see :mod:`consensus_opt.backends.horovod`."""

from consensus_opt.backends.horovod import HorovodTransport

__all__ = ["HorovodTransport"]
