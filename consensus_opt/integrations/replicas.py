"""``replica_size`` under frameworks that make DistributedDataParallel themselves.

They are given the process group of one worker for it. So nothing that DDP sends leaves the worker,
not even with ``find_unused_parameters``, which is the default of Hugging Face's Trainer.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.errors import integer
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports.hierarchical import HierarchicalTransport

_EXAMPLE = "consensus={'replica_size': 8} for machines with 8 GPUs"


class Replicas:
    """The ranks of a job, divided into workers; making it is a collective call.

    Args:
        options: What the user gave as ``consensus=``.

    Attributes:
        group: The ranks of this worker; None where each rank is a worker and needs no DDP.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.group: Any = None
        self._timeout = options.get("timeout")
        given = options.get("replica_size")
        size = 1 if given is None else integer(given, "replica_size", _EXAMPLE)
        world = dist.get_world_size() if dist.is_initialized() else 1
        if size == 1 or world == 1:
            return
        if world % size:
            raise ValueError(
                f"replica_size is {size}, and has to divide the number of ranks, {world}; write "
                f"{_EXAMPLE}"
            )
        self.group, self._across = process_groups.of_replica(size)

    def ddp_options(self, given: Mapping[str, Any], has_hook: bool) -> dict[str, Any]:
        """Return the user's arguments of DistributedDataParallel, limited to this worker."""
        if has_hook:
            warnings.warn(
                "DDP's communication hook is not used with replica_size, because it would average "
                "over all ranks; to shrink rounds, give the method compress='bf16'",
                stacklevel=2,
            )
        return {**given, "process_group": self.group}

    def wrap(self, optimizer: Any, method: Any, options: Mapping[str, Any]) -> ConsensusOptimizer:
        """Return the optimizer as a ConsensusOptimizer among these workers; collective."""
        if self.group is None:
            if isinstance(optimizer, ConsensusOptimizer):
                return optimizer
            return ConsensusOptimizer(optimizer, method, **options)
        if isinstance(optimizer, ConsensusOptimizer) or options.get("transport") is not None:
            raise ValueError(
                "replica_size decides which ranks are workers, and so does a transport= or a "
                "ConsensusOptimizer that you made; give the plain optimizer, and no transport"
            )
        levels = (TorchTransport(group, self._timeout) for group in (self.group, self._across))
        options = {**options, "replica_size": None, "transport": HierarchicalTransport(*levels)}
        return ConsensusOptimizer(optimizer, method, **options)
