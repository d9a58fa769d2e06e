"""DistributedDataParallel around workers that average parameters.

DDP averages gradients over all its ranks, so that workers never differ and there is nothing to
average. A script may keep it all the same: ``ConsensusOptimizer(..., model=ddp_model)`` keeps
gradients local, and ``replica_size=8`` averages them among 8 ranks that follow each other. Where
the optimizer is made without ``model=``, write ``local_gradients(ddp_model)``.
"""

from __future__ import annotations

import warnings
from contextlib import suppress

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.errors import whole
from consensus_opt.integrations import process_groups
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports.hierarchical import HierarchicalTransport


def local_gradients(model: DDP, group: dist.ProcessGroup | None = None) -> DDP:
    """Keep gradients and buffers local, before the first backward pass; return the same model.

    Args:
        model: The wrapped model.
        group: Ranks that are one worker, and go on averaging gradients among themselves.

    Raises:
        RuntimeError: If the model has a communication hook already; DDP takes one.
    """
    model.register_comm_hook(group, noop_hook if group is None else allreduce_hook)
    model.broadcast_buffers = False
    if group is None:  # or DDP asks all ranks in each step which parameters were used
        model.require_backward_grad_sync = model.static_graph
    elif model.find_unused_parameters and not model.static_graph:
        warnings.warn(
            "find_unused_parameters=True lets DistributedDataParallel ask all ranks in each step "
            "which parameters were used, those of other workers too; leave it out, or write "
            "static_graph=True, where the same parameters are unused in every step",
            stacklevel=2,
        )
    return model


def between_workers(
    model: nn.Module | None, size: int | None, timeout: float
) -> HierarchicalTransport | None:
    """Let DDP average gradients inside each worker alone; collective.

    Returns:
        The way between workers of ``size`` ranks; None where each rank is one.
    """
    if size in (None, 1):
        if isinstance(model, DDP) and model.process_group.size() == dist.get_world_size():
            with suppress(RuntimeError):  # the user has chosen another hook
                local_gradients(model)
        return None
    size = whole(size, "replica_size", "replica_size=8 for machines with 8 GPUs")
    if not isinstance(model, DDP) or dist.get_world_size() % size:
        raise ValueError(
            f"replica_size is {size}, and model is {type(model).__name__}; the ranks must be a "
            f"multiple of {size}, among which DistributedDataParallel averages gradients; write "
            "model=DDP(model), and a replica_size that divides the number of ranks"
        )
    inside, across = process_groups.of_replica(size, timeout)
    local_gradients(model, inside)
    return HierarchicalTransport(TorchTransport(inside, timeout), TorchTransport(across, timeout))
