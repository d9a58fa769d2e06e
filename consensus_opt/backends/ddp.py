"""Limits DistributedDataParallel to the ranks of one worker, so that workers can differ.

DDP is found anywhere in the model: under ``torch.compile`` or PEFT, several times in a container,
or applied by ``replicate()``. ``ddp_watch.py`` finds one that is not in the model.
"""

from __future__ import annotations

import sys
import warnings
from functools import wraps
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, ref

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt._advice import advice
from consensus_opt.backends import process_groups
from consensus_opt.backends.gradients.autograd import is_in_backward
from consensus_opt.backends.launcher import local_rank
from consensus_opt.backends.replica_size import ReplicaSize, divide, ranks_per_worker
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports.hierarchical import HierarchicalTransport

Model = TypeVar("Model", bound=nn.Module)

_RANKS: WeakKeyDictionary[DDP, list[int] | None] = WeakKeyDictionary()
"""For each DDP, the ranks over which our hook averages. Several optimizers may share a DDP."""
_SPARE_STEPS: WeakKeyDictionary[DDP, int] = WeakKeyDictionary()
"""For each DDP in its ``join()``, the steps that other ranks can still take without a round."""
JOIN_ADVICE = (
    "in join() of DistributedDataParallel a rank without data takes part in no round, and at the "
    "end one rank's model replaces those of all workers; write 'with optimizer.join():' in its "
    "place, and give the ranks of one worker equally many batches"
)


class WorkersOfDDP(HierarchicalTransport):
    """Workers whose ranks are to average their gradients through DDP, over ``group``."""

    def __init__(self, group: Any, counterparts: Any, timeout: float | None) -> None:
        super().__init__(TorchTransport(group, timeout), TorchTransport(counterparts, timeout))
        self.group = group


def local_gradients(model: Model, group: dist.ProcessGroup | None = None) -> Model:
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
        _limit(ddp, owner, group)
    return model


def between_workers(
    model: nn.Module | None, size: ReplicaSize, timeout: float | None
) -> HierarchicalTransport | None:
    """Let DDP average gradients only inside each worker; collective.

    Returns:
        The transport between workers of ``size`` ranks; None where each rank is one.
    """
    found = {} if model is None else find(model)
    by_node = divide(TorchTransport(None, timeout), size, local_rank()) if size == "node" else None
    size = len(by_node[0]) if by_node else ranks_per_worker(size, dist.get_world_size())
    workers = None
    if size > 1 and by_node:
        workers = WorkersOfDDP(*process_groups.of_worker(by_node, timeout), timeout)
    elif size > 1:
        workers = WorkersOfDDP(*process_groups.of_replica(size, timeout), timeout)
    for ddp, owner in found.items():
        limit_to_worker(ddp, owner, workers.group if workers else None)
    return workers


def limit_to_worker(ddp: DDP, owner: Any, group: dist.ProcessGroup | None) -> None:
    """Let a DDP average gradients over this worker's ``group``, which is None for one rank."""
    _warn_of_subgroup(ddp, group)
    if group is not None:
        _limit(ddp, owner, group)
    elif ddp not in _RANKS and ddp.process_group.size() == dist.get_world_size():
        try:
            _limit(ddp, owner, None)
        except RuntimeError as error:  # the user's hook may keep gradients local itself
            warnings.warn(str(error), stacklevel=2)


def has_other_workers(ddp: DDP) -> bool:
    """Tell whether our communication hook limits a DDP to fewer ranks than the job has."""
    if ddp not in _RANKS:
        return False
    ranks = _RANKS[ddp]
    worker_size = len(ranks) if ranks else 1
    return worker_size < dist.get_world_size()


def set_spare_steps(ddp: DDP, steps: int) -> None:
    """Record for how many steps this rank may be out of data before it would miss a round."""
    _SPARE_STEPS[ddp] = steps


def job_timeout(model: nn.Module | None) -> float:
    """Return the longest timeout of the default process group and of the model's DDP groups."""
    found = {} if model is None else find(model)
    return process_groups.job_timeout(*(ddp.process_group for ddp in found))


def averages_over_all(model: nn.Module) -> bool:
    """Tell whether the model has a DDP that averages gradients over all ranks."""
    sizes = [ddp.process_group.size() for ddp in find(model) if ddp not in _RANKS]
    return bool(sizes) and dist.get_world_size() in sizes


def find(model: nn.Module) -> dict[DDP, Any]:
    """Return each DDP in a model, with the module that ``replicate()`` made it for, or None."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    found: dict[DDP, Any] = {}
    for module in model.modules():
        if isinstance(module, DDP):
            found[module] = None
        elif composable is not None and isinstance(module, composable.DDP):
            state = composable.replicate.state(module)
            if not state.has_initialized:
                state.lazy_init()  # later, its broadcast would overwrite what workers have loaded
            found[state._ddp] = module
    _mark_ignored(found)
    return found


def _mark_ignored(found: dict[DDP, Any]) -> None:
    """Mark the layers that ``replicate()`` ignores as DDP marks rank-local tensors."""
    held = {id(p) for ddp in found for p in ddp.parameters()}
    owners = (owner for ddp, owner in found.items() if owner is not None and ddp not in _RANKS)
    for layer in (module for owner in owners for module in owner.modules()):
        own = [*layer.parameters(recurse=False)]
        if own and not any(id(p) in held or hasattr(p, "placements") for p in own):
            for tensor in (*own, *layer.buffers(recurse=False)):
                vars(tensor)["_ddp_ignored"] = True


def _warn_of_subgroup(ddp: DDP, group: dist.ProcessGroup | None) -> None:
    """Warn if DDP's process group is neither the whole job nor this worker."""
    ranks = dist.get_process_group_ranks(ddp.process_group)
    own = [dist.get_rank()] if group is None else dist.get_process_group_ranks(group)
    if len(ranks) < dist.get_world_size() and ranks != own:
        warnings.warn(
            f"DistributedDataParallel spans only the ranks {ranks}, and rounds average over all "
            "ranks. If the others hold other parts of the model (tensor or pipeline parallelism), "
            "write local_gradients(model) and transport=TorchTransport(that group); if these "
            f"ranks are one worker, write replica_size={len(ranks)}",
            stacklevel=2,
        )


def _limit(ddp: DDP, owner: Any, group: dist.ProcessGroup | None) -> None:
    """Let one DDP average gradients in this group only, or not at all."""
    ranks = None if group is None else dist.get_process_group_ranks(group)
    if ddp in _RANKS and _RANKS[ddp] == ranks:
        return
    try:
        ddp.register_comm_hook(*hook_for_worker(ddp, group))
    except RuntimeError as error:
        raise RuntimeError(
            "DistributedDataParallel has a communication hook already, and takes only one: that "
            "hook keeps averaging gradients in every step, over the ranks that it was given. "
            "Leave register_comm_hook() out: the method decides what is sent between workers. "
            "Give all optimizers of a model the same replica_size"
        ) from error
    restrict(ddp, owner, group)


def hook_for_worker(ddp: DDP, group: dist.ProcessGroup | None) -> tuple[Any, Any]:
    """Return the state and the communication hook that average only over this group."""
    return _HookState(ddp, group), _average_in_worker


def restrict(ddp: DDP, owner: Any, group: dist.ProcessGroup | None) -> None:
    """Keep the other communication of a DDP with :func:`hook_for_worker` inside the group too."""
    _RANKS[ddp] = None if group is None else dist.get_process_group_ranks(group)
    ddp.broadcast_buffers = False
    if group is None:  # gradients need not even be copied to the buckets
        ddp.require_backward_grad_sync = ddp.static_graph
        if owner is not None:
            owner.set_requires_gradient_sync(ddp.static_graph)
    if group is not None or ddp.find_unused_parameters or ddp.static_graph:
        # Over this group the reducer asks which parameters were used, and agrees on its buckets.
        # ddp.process_group stays: a DDP with another one than the default cannot be copied.
        ddp.reducer._update_process_group(group or process_groups.make([dist.get_rank()])[0])


def unrestrict(ddp: DDP, settings: dict[str, bool]) -> None:
    """Undo :func:`restrict`, given the attributes that the DDP had before."""
    del _RANKS[ddp]
    for name, value in settings.items():
        setattr(ddp, name, value)
    ddp.reducer._update_process_group(ddp.process_group)


class _HookState:
    """The state of our communication hook. A copy of a DDP has no hook, and so needs none."""

    def __init__(self, ddp: DDP, group: dist.ProcessGroup | None) -> None:
        self.ddp: Any = ref(ddp)
        self.group = group

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()


@wraps(noop_hook, assigned=())  # DDP refuses a signature whose annotations are strings
def _average_in_worker(state: _HookState, bucket: Any) -> Any:
    """A pickled DDP names this function, so it has to keep its name and its module."""
    ddp = state.ddp()
    is_in_join = ddp is not None and ddp._join_config.enable
    is_out_of_data = is_in_join and not is_in_backward()
    if is_out_of_data and has_other_workers(ddp) and bucket.index() == 0:
        _SPARE_STEPS[ddp] = _SPARE_STEPS.get(ddp, 0) - 1
        if _SPARE_STEPS[ddp] < 0:  # the others would wait for this rank in their round
            how = advice(JOIN_ADVICE, "local steps need equally many batches; leave --method out")
            raise RuntimeError(f"rank {dist.get_rank()} has run out of data; {how}")
    return noop_hook(None, bucket) if state.group is None else allreduce_hook(state.group, bucket)


def warn_of_parameters_outside(model: nn.Module, found: list[DDP]) -> None:
    """Warn of the model's parameters whose gradients none of these DDPs averages."""
    inside = {id(p) for ddp in found for p in ddp._module_parameters}
    for ddp in found:
        ignored = ddp.parameters_to_ignore
        inside |= {id(p) for name, p in ddp.module.named_parameters() if name in ignored}
    outside = {n: p for n, p in model.named_parameters() if id(p) not in inside}
    names = [n for n, p in outside.items() if p.requires_grad and not hasattr(p, "_ddp_ignored")]
    if names:
        warnings.warn(
            f"{len(names)} parameters, such as {names[0]!r}, train outside of "
            "DistributedDataParallel, so ranks that should be identical diverge in them; "
            "put DDP around the whole model, after adding adapters",
            stacklevel=2,
        )
