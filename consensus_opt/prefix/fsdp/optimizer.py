"""Under ``consensus-opt run``, a hidden optimizer takes the place of HSDP's all-reduce.

The parameters keep their hybrid mesh, so the script's clipping and checkpoints work as before. Only
FSDP's groups of parameters forget the other replicas, and then act as ``fsdp.consensus()`` expects.
Such a group is called *routed* here.
"""

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo
from torch.optim import Optimizer

from consensus_opt.backends.gradients.autograd import is_in_backward
from consensus_opt.engines.fsdp.gradients import Rescale, parameter_groups
from consensus_opt.engines.fsdp.optimizer import FullyShardedEngine, transport_along
from consensus_opt.prefix.ddp.start import unequal
from consensus_opt.prefix.hidden_optimizer import HiddenOptimizer
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import say_on_rank_0
from consensus_opt.transports.tensors import local
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.step import Step

_OTHER_PARALLELISM = (
    "under FSDP2 unless fully_shard has put all parameters on one mesh of all ranks, without "
    "tensor, pipeline or expert parallelism"
)


def adopt(
    job: PrefixedJob, optimizer: Optimizer, models: list[nn.Module], obstacles: Any
) -> HiddenOptimizer | None:
    """Return a hidden optimizer, or note in ``obstacles`` why these models get none; collective."""
    held = set(map(id, Engine(optimizer).parameters()))
    roots = [root for root in models if held.intersection(map(id, _sharded(root)))]
    if not roots:
        return None
    model = _as_one_module(roots)
    engine = FullyShardedEngine(optimizer, model)
    has_local_steps = job.options.has_local_steps
    earlier = [obstacles[root] for root in roots if root in obstacles]
    obstacle = earlier[0] if earlier else _obstacle(job, model, engine)
    if not obstacle:
        kind = _OptimizerOfFSDP if has_local_steps else _QuantizingOptimizer
        return kind(job, model, engine)
    groups = list(parameter_groups(model))
    if has_local_steps:  # quantized gradients serve all optimizers of a model, so they can go on
        for group in filter(_is_routed, groups):
            _set_mesh_info(group, group.mesh_info.hybrid)
            copy_first_replica(group)
    if not all(map(_is_routed, groups)):
        for owner in (optimizer, *roots):
            obstacles[owner] = obstacle
    return None


def _sharded(model: nn.Module) -> list[Any]:
    """Return FSDP's parameters, also while the modules hold all-gathered ones."""
    return [param.sharded_param for group in parameter_groups(model) for param in group.fsdp_params]


def _as_one_module(roots: list[nn.Module]) -> nn.Module:
    """Return one module that holds all these roots.

    The module of an earlier optimizer is preferred, so that no gradient is averaged twice.
    """
    group = next(parameter_groups(roots[0]))
    if _is_routed(group) and set(roots) <= set(group.mesh_info.model.modules()):
        earlier: nn.Module = group.mesh_info.model
        return earlier
    return roots[0] if len(roots) == 1 else nn.ModuleList(roots)


def _obstacle(job: PrefixedJob, model: nn.Module, engine: FullyShardedEngine) -> str:
    """Return why the job has to train as it does without the prefix; empty if it need not."""
    if is_in_backward():
        return "under FSDP with an optimizer that steps in the backward pass"
    groups = list(parameter_groups(model))
    for group in groups:
        if not _is_routed(group) and (found := _obstacle_in_group(job, group)):
            return found
    engine.refresh()
    mesh = groups[0].mesh_info.mesh
    sharded = set(map(id, _sharded(model)))
    for parameter in (*model.parameters(), *engine.parameters()):
        if getattr(parameter, "device_mesh", mesh) != mesh:
            return _OTHER_PARALLELISM
        if parameter.requires_grad and id(parameter) not in sharded:
            return "under FSDP with trained parameters that fully_shard has not sharded"
    return ""


def allows(job: PrefixedJob, offload_policy: object) -> bool:
    """Tell whether the job's method works with this offload policy.

    Methods with identical workers compress gradients on the GPU, so they rule out offloading to the
    CPU.
    """
    quantizes = job.options.method.keeps_workers_identical
    return not (quantizes and isinstance(offload_policy, CPUOffloadPolicy))


def _obstacle_in_group(job: PrefixedJob, group: Any) -> str:
    info = group.mesh_info
    ranks = dist.get_world_size()
    if info.mesh.size() < ranks or info.shard_mesh_dim is None:
        return _OTHER_PARALLELISM
    if not allows(job, group.offload_policy):
        return "under FSDP with CPU offloading; turn that off, or add --method controlled_streaming"
    if info.shard_mesh_size == ranks:
        sizes = [size for size in range(1, ranks) if ranks % size == 0]
        if job.options.replica_size in sizes:
            return _OTHER_PARALLELISM
        return (
            f"under FSDP that shards over all {ranks} ranks; write --replica-size N to shard over "
            f"only N ranks, such as those of a node, where N is {' or '.join(map(str, sizes))}"
        )
    if len(info.mesh.mesh.argmin(0).unique()) > 1:  # the lowest ranks write a checkpoint
        return "under FSDP on a mesh whose ranks are out of order; use init_device_mesh"
    if group._all_reduce_hook is not None:
        return "under FSDP with an all-reduce hook of its own"
    return ""


class _InsideReplica(FSDPMeshInfo):
    """Describes a hybrid mesh without its replicas, so that FSDP leaves out the all-reduce.

    Attributes:
        hybrid: The mesh info with replicas, which this object replaces.
        replicas: The number of replicas.
        model: The module whose quantized gradients are averaged for as long as it lives.
    """

    def __init__(self, hybrid: Any, model: nn.Module) -> None:
        vars(self).update(vars(hybrid), replicate_mesh_dim=None)
        self.hybrid = hybrid
        self.replicas: int = hybrid.replicate_mesh_size
        self.model = model


def _is_routed(group: Any) -> bool:
    return isinstance(group.mesh_info, _InsideReplica)


def _set_mesh_info(group: Any, info: Any) -> None:
    if group.post_forward_mesh_info == group.mesh_info:
        group.post_forward_mesh_info = info
    group.mesh_info = info


@torch.no_grad()
def copy_first_replica(group: Any) -> None:
    """Broadcast those parameters of an HSDP group that differ between the replicas; collective."""
    replicas = group.mesh_info.replicate_process_group
    shards = [local(param.sharded_param) for param in group.fsdp_params]
    for shard in unequal([each for each in shards if each.numel()], replicas, group.device):
        say_on_rank_0("FSDP's replicas have different weights, so the first broadcasts its own.")
        values = shard.to(group.device).contiguous()
        dist.broadcast(values, dist.get_global_rank(replicas, 0), replicas)
        shard.copy_(values)


class _OptimizerOfFSDP(HiddenOptimizer):
    """Runs the method between the replicas of a hybrid mesh."""

    def __init__(self, job: PrefixedJob, model: nn.Module, engine: FullyShardedEngine) -> None:
        job.agree_on_replica_size(have_met=False)
        groups = list(parameter_groups(model))
        for group in groups:
            group.lazy_init()  # with a closure, the first forward pass is still to come
            hybrid = group.mesh_info.hybrid if _is_routed(group) else group.mesh_info
            _set_mesh_info(group, _InsideReplica(hybrid, model))
            Rescale(group, group.mesh_info)
        mesh = groups[0].mesh_info.mesh
        if job.options.replica_size not in (None, mesh.size(1)):
            say_on_rank_0("The script's hybrid mesh wins over --replica-size.")
        replicas = transport_along(mesh, 0)
        shards = transport_along(mesh, 1)
        options = {"model": model, "transport": replicas, "shards": shards, "engine": engine}
        super().__init__(job, engine.optimizer, job.options.method, **options)


class _QuantizingOptimizer(_OptimizerOfFSDP):
    """Follows the script's steps with hooks, because quantized gradients leave the update alone.

    It would be too late to redirect ``step`` when FSDP comes into use: under Accelerate, a
    scheduler holds the original function by then.
    """

    _saves_clock = False

    def __init__(self, job: PrefixedJob, model: nn.Module, engine: FullyShardedEngine) -> None:
        super().__init__(job, model, engine)
        self._open_step: Step | None = None
        engine.optimizer.register_step_pre_hook(self._before_update)
        engine.optimizer.register_step_post_hook(self._after_update)

    def _load(self, carried: dict[str, Any] | None) -> None:
        """Ignore the state of local steps, which a full state dict brings to rank 0 alone."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        if self.workers.engine.begin_step():
            self._open_step = Step(optimizer.step)
            self.workers.own.before_update(self._open_step)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_update(self, *_: object) -> None:
        if self._open_step is not None:
            self.workers.own.after_update(self._open_step)
            self._open_step = None
