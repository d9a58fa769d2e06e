"""FSDP2: ``fully_shard`` inside a replica, and a method between the replicas."""

from consensus_opt.engines.fsdp.checkpoints import load, save
from consensus_opt.engines.fsdp.optimizer import consensus

__all__ = ["consensus", "load", "save"]
