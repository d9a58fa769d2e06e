"""Averages gradients inside a worker without DistributedDataParallel: under Horovod and MPI.

As with DDP, the ranks of a worker all-reduce buckets of gradients during the backward pass. They
are done when ``backward()`` returns, so clipping and GradScaler see the same gradients on all.
As with Horovod, the ranks may run different passes, and a script may assign gradients itself.

- ``averager``: the hooks and all-reduces of one optimizer.
- ``coordinator``: how the ranks of a worker agree on what to average, and when.
- ``edits``: what the script has done to a gradient since it was averaged.
- ``buckets``: the flat copies that are sent.
- ``autograd``: callbacks at the end of a node, and of the outermost backward pass.
"""

from consensus_opt.backends.gradients.averager import GradientAverager
from consensus_opt.deprecation import moved

__all__ = ["GradientAverager"]

__getattr__ = moved(
    __name__,
    ReplicaTransport="consensus_opt.backends.replicas.ReplicaTransport",
    group_into_workers="consensus_opt.backends.replicas.group_into_workers",
)
