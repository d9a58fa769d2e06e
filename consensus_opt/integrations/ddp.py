"""DistributedDataParallel inside a worker: see :mod:`consensus_opt.backends.ddp`."""

from consensus_opt.backends.ddp import averages_over_all, between_workers, local_gradients

__all__ = ["averages_over_all", "between_workers", "local_gradients"]
