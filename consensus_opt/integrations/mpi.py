"""MPI as a transport: see :mod:`consensus_opt.backends.mpi`."""

from consensus_opt.backends.mpi.transport import MPITransport

__all__ = ["MPITransport"]
