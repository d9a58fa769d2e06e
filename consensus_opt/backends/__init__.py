"""Transports over real networks, one for each library: torch.distributed, Horovod and MPI."""

from consensus_opt.deprecation import moved

__getattr__ = moved(__name__)
