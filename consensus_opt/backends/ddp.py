"""Routes the gradients of DistributedDataParallel within one worker, so that workers can differ.

DDP is found anywhere in the model: under ``torch.compile`` or PEFT, several times in a container,
or applied by ``replicate()``. The module for which ``replicate()`` has made a DDP is called its
*owner*; any other DDP has the owner None. ``ddp_watch.py`` finds a DDP that is not in the model.
"""

import sys
from warnings import warn

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends import process_groups
from consensus_opt.backends.ddp_hook import find_hook, has_scripts_hook, hook_of, ranks_of_worker
from consensus_opt.backends.launcher import local_rank
from consensus_opt.backends.replica_size import ReplicaSize, divide, ranks_per_worker
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports.hierarchical import HierarchicalTransport


class WorkersOfDDP(HierarchicalTransport):
    """Workers whose ranks are to average their gradients through DDP, over ``group``.

    ``group`` has the ranks of this worker, and ``counterparts`` the rank with the same index in
    each worker.
    """

    def __init__(
        self, group: dist.ProcessGroup, counterparts: dist.ProcessGroup, timeout: float | None
    ) -> None:
        super().__init__(TorchTransport(group, timeout), TorchTransport(counterparts, timeout))
        self.group = group


def local_gradients[Model: nn.Module](
    model: Model, group: dist.ProcessGroup | None = None
) -> Model:
    """Keep gradients and buffers local, on all ranks; return the same model.

    Args:
        model: A module that is or contains DistributedDataParallel.
        group: Ranks that are one worker, and keep averaging gradients among themselves.

    Raises:
        TypeError: If the model has no DistributedDataParallel.
        RuntimeError: If it has another communication hook already; DDP accepts only one.
    """
    found = find(model)
    if not found:
        raise TypeError(
            f"model is {type(model).__name__}, with no DistributedDataParallel in it; pass the "
            "wrapper and not its .module, or leave local_gradients() out"
        )
    for ddp, owner in found.items():
        route_within(ddp, owner, group)
    return model


def between_workers(size: ReplicaSize, timeout: float | None) -> HierarchicalTransport | None:
    """Make the groups in which DDP can average gradients only inside each worker; collective.

    Returns:
        The transport between workers of ``size`` ranks; None where each rank is a worker by itself.
    """
    if size == "node":
        by_node = divide(TorchTransport(None, timeout), size, local_rank())
        if len(by_node[0]) > 1:
            return WorkersOfDDP(*process_groups.of_worker(by_node, timeout), timeout)
    elif (ranks := ranks_per_worker(size, dist.get_world_size())) > 1:
        return WorkersOfDDP(*process_groups.of_replica(ranks, timeout), timeout)
    return None


def route_to_worker(ddp: DDP, owner: nn.Module | None, group: dist.ProcessGroup | None) -> None:
    """Let a DDP average gradients over this worker's ``group``, which is None for one rank."""
    if group is not None:
        route_within(ddp, owner, group)
    elif not is_routed(ddp) and ddp.process_group.size() == dist.get_world_size():
        try:
            route_within(ddp, owner, None)
        except RuntimeError as error:  # the user's hook may keep gradients local itself
            warn(str(error), stacklevel=2)


def is_routed(ddp: DDP) -> bool:
    """Tell whether a DDP has been told which ranks are its worker."""
    hook = find_hook(ddp)
    return hook is not None and hook.worker_ranks is not None


def job_timeout(model: nn.Module | None) -> float:
    """Return the longest timeout of the default process group and of the model's DDP groups."""
    return process_groups.job_timeout(*(ddp.process_group for ddp in find(model)))


def averages_over_all(model: nn.Module) -> bool:
    """Tell whether the model has a DDP that averages gradients over all ranks."""
    sizes = [ddp.process_group.size() for ddp in find(model) if not is_routed(ddp)]
    return bool(sizes) and dist.get_world_size() in sizes


def find(model: nn.Module | None) -> dict[DDP, nn.Module | None]:
    """Return each DDP in a model, with the module that ``replicate()`` made it for, or None."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    found: dict[DDP, nn.Module | None] = {}
    modules = () if model is None else model.modules()
    for module in modules:
        if isinstance(module, DDP):
            found[module] = None
        elif composable is not None and isinstance(module, composable.DDP):
            state = composable.replicate.state(module)
            if not state.has_initialized:
                state.lazy_init()  # later, its broadcast would overwrite what workers have loaded
            found[state._ddp] = module
    _mark_ignored(found)
    return found


def _mark_ignored(found: dict[DDP, nn.Module | None]) -> None:
    """Mark the tensors of the layers that ``replicate()`` ignores, as DDP marks ignored ones."""
    held = {id(p) for ddp in found for p in ddp.parameters()}
    owners = (owner for ddp, owner in found.items() if owner is not None and not is_routed(ddp))
    for layer in (module for owner in owners for module in owner.modules()):
        own = [*layer.parameters(recurse=False)]
        if own and not any(id(p) in held or hasattr(p, "placements") for p in own):
            for tensor in (*own, *layer.buffers(recurse=False)):
                vars(tensor)["_ddp_ignored"] = True


def refuse_subgroup(ddp: DDP, group: dist.ProcessGroup | None) -> None:
    """Raise ``ValueError`` if DDP's process group is neither the whole job nor this worker."""
    ranks = dist.get_process_group_ranks(ddp.process_group)
    if len(ranks) < dist.get_world_size() and ranks != ranks_of_worker(group):
        raise ValueError(
            f"DistributedDataParallel spans only the ranks {ranks}, and the method averages over "
            "all ranks. If the others hold other parts of the model (tensor or pipeline "
            "parallelism), write transport=TorchTransport(that group), and for local steps "
            "local_gradients(model). If all hold the same model, leave process_group= out, and "
            f"write replica_size={len(ranks)} to make these ranks one worker"
        )


def route_within(ddp: DDP, owner: nn.Module | None, group: dist.ProcessGroup | None) -> None:
    """Let one DDP average gradients in this group only, or not at all."""
    hook = None if has_scripts_hook(ddp) else hook_of(ddp)
    if hook is None or hook.worker_ranks not in (None, ranks_of_worker(group)):
        raise RuntimeError(
            "DistributedDataParallel has a communication hook already, and takes only one: that "
            "hook keeps averaging gradients in every step, over the ranks that it was given. "
            "Leave register_comm_hook() out: the method decides what is sent between workers. "
            "Give all optimizers of a model the same replica_size"
        )
    if hook.worker_ranks is None:
        hook.within_worker(group, owner)


def warn_of_parameters_outside(model: nn.Module, found: list[DDP]) -> None:
    """Warn of the model's parameters whose gradients none of these DDPs averages."""
    inside = {id(p) for ddp in found for p in ddp._module_parameters}
    for ddp in found:
        ignored = ddp.parameters_to_ignore
        inside |= {id(p) for name, p in ddp.module.named_parameters() if name in ignored}
    outside = {n: p for n, p in model.named_parameters() if id(p) not in inside}
    names = [n for n, p in outside.items() if p.requires_grad and not hasattr(p, "_ddp_ignored")]
    if names:
        warn(
            f"{len(names)} parameters, such as {names[0]!r}, train outside of "
            "DistributedDataParallel, so ranks that should be identical diverge in them; "
            "put DDP around the whole model, after adding adapters",
            stacklevel=2,
        )
