"""Adapters for trainers: DeepSpeed, Horovod, Accelerate, Hugging Face's Trainer, Lightning, FSDP2.

``ddp``, ``environment``, ``horovod_transport``, ``mpi`` and ``torch_distributed`` are the public
paths of what :mod:`consensus_opt.backends` implements.
"""
