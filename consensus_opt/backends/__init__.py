"""Transports over real networks, one for each library: torch.distributed, Horovod and MPI."""
