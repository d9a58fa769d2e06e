"""MPI as a transport: see :mod:`consensus_opt.backends.mpi`."""

from consensus_opt.backends.mpi.runtime import MPI, is_gpu_aware
from consensus_opt.backends.mpi.transport import MPITransport

__all__ = ["MPI", "MPITransport", "is_gpu_aware"]
