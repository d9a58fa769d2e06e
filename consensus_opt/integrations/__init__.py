"""Adapters for trainers: DeepSpeed, Horovod, Accelerate, Hugging Face's Trainer, Lightning, FSDP2.

``ddp``, ``environment``, ``horovod_transport``, ``mpi`` and ``torch_distributed`` are the public
paths of what :mod:`consensus_opt.backends` implements.
"""

from consensus_opt.backends.detect import find_transport
from consensus_opt.deprecation import moved
from consensus_opt.elastic.store import STORE

__all__ = ["STORE", "find_transport"]
__getattr__ = moved(
    __name__,
    Candidate="consensus_opt.backends.detect.Candidate",
    find_rounds="consensus_opt.elastic.find_rounds",
)
