"""FSDP2: ``fully_shard`` inside a replica, consensus between replicas.

Each rank averages its shards (the local tensors of the parameters) with the ranks that hold the
same shards of the other replicas. After a round or ``averaged()`` has changed the shards, the model
is resharded, so that no stale all-gathered parameters remain. With ``quantized_gradients()`` it
averages the shards of the gradients instead (``gradients.py``).
"""

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.constants import default_pg_nccl_timeout, default_pg_timeout
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, Shard

from consensus_opt.backends.detect import refuse_to_train_alone
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.engines.fsdp.gradients import FSDPRoute
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports import Transport
from consensus_opt.worker.engine import ReducingEngine


class FullyShardedEngine(ReducingEngine):
    """An optimizer over parameters that ``fully_shard`` has sharded."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
        super().__init__(optimizer)
        self._model = model

    def refresh(self) -> None:
        """Free all-gathered parameters, which are stale now."""
        for module in self._model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def route(self, transport: Transport) -> FSDPRoute:
        return FSDPRoute(self, self._model, transport)


def consensus(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    method: Method,
    mesh: DeviceMesh,
    *,
    replicate: str = "replica",
    shard: str = "shard",
    timeout: float | None = None,
    **options: Any,
) -> ConsensusOptimizer:
    """Wrap the optimizer of a sharded model; a collective call.

    Args:
        model: The module, after ``fully_shard(model, mesh=mesh[shard])``.
        optimizer: Any optimizer over its parameters, constructed after that.
        method: Any method, such as ``quantized_gradients()`` or ``controlled_streaming()``.
        mesh: The device mesh of all ranks, with two named dimensions.
        replicate: The mesh dimension across replicas.
        shard: The mesh dimension along which a replica is sharded.
        timeout: Seconds to wait for a peer. By default the timeout that was set for the mesh
            dimension's process group, or else the one given to ``init_process_group``.
        options: Further arguments of :class:`~consensus_opt.ConsensusOptimizer`.
    """
    names = mesh.mesh_dim_names or ()
    if len(names) != 2 or {*names} != {replicate, shard}:
        raise ValueError(
            f"the mesh has the dimensions {names}, and needs {replicate!r} and {shard!r}; write "
            "init_device_mesh('cuda', (nodes, gpus), mesh_dim_names=('replica', 'shard')), or name "
            "its dimensions with replicate= and shard="
        )
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            _check(parameter, mesh[shard], shard)
    refuse_to_train_alone()
    return ConsensusOptimizer(
        optimizer,
        method,
        model=model,
        transport=transport_along(mesh, replicate, timeout),
        shards=transport_along(mesh, shard, timeout),
        timeout=timeout,
        engine=FullyShardedEngine(optimizer, model),
        **options,
    )


def transport_along(
    mesh: DeviceMesh, dimension: str | int, timeout: float | None = None
) -> TorchTransport:
    """Return a transport between the ranks along one dimension of a mesh.

    Without ``timeout``, it takes the timeout of that dimension's process group, unless that is
    torch's default.
    """
    group: Any = mesh.get_group(dimension)
    options = getattr(group._get_backend(torch.device(mesh.device_type)), "options", None)
    defaults = (default_pg_timeout, default_pg_nccl_timeout)
    if timeout is None and options is not None and options._timeout not in defaults:
        timeout = options._timeout.total_seconds()
    return TorchTransport(group, timeout)


def _check(parameter: Tensor, mesh: DeviceMesh, shard: str) -> None:
    """Raise ``ValueError`` unless a parameter is sharded over exactly the ranks of ``mesh``."""
    ranks = dist.get_process_group_ranks(mesh.get_group())
    if not isinstance(parameter, DTensor):
        given = "is not sharded"
    elif (actual := parameter.device_mesh.mesh.flatten().tolist()) != ranks:
        given = f"is on the ranks {actual} and not on those of this replica, {ranks}"
    elif not any(isinstance(placement, Shard) for placement in parameter.placements):
        given = f"is placed as {parameter.placements}"
    else:
        return
    raise ValueError(
        f"a parameter of shape {tuple(parameter.shape)} {given}; consensus between replicas takes "
        f"parameters that are sharded along {shard!r} alone; write fully_shard(model, "
        f"mesh=mesh[{shard!r}]), without ignored_params, and construct the optimizer after it"
    )
