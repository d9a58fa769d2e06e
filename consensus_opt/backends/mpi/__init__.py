"""MPI through mpi4py: the ``transport``, the ``runtime`` of the process, and its ``exit``."""
