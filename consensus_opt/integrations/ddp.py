"""DistributedDataParallel inside a worker: see :mod:`consensus_opt.backends.ddp`."""

from consensus_opt.backends.ddp import local_gradients

__all__ = ["local_gradients"]
