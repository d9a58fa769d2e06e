"""Averages gradients inside a worker without DistributedDataParallel: under Horovod and MPI.

As with DDP, the ranks of a worker all-reduce buckets of gradients during the backward pass. They
are done when ``backward()`` returns, so clipping and GradScaler see the same gradients on all.
As with Horovod, the ranks may run different passes, and a script may assign gradients itself.
"""
