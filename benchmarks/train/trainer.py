"""The trainer of real ranks: `distribute` is all that differs between engines and methods."""

import math
from collections.abc import Callable, Iterable
from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from benchmarks.train.launch import Worker
from consensus_opt import ConsensusOptimizer, Method
from consensus_opt.integrations import fsdp

SHARDINGS = ("node", "fsdp2", "zero1", "zero2", "zero3")


def fit(network: Any, optimizer: Any, batches: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Take a step for each batch."""
    network.train()
    for images, labels in batches:
        loss = F.cross_entropy(network(images), labels)
        if hasattr(network, "backward"):  # a DeepSpeed engine
            network.backward(loss)
            network.step()
        else:
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()


def lr_factor(schedule: str, warmup: float, steps: int) -> Callable[[int], float]:
    """Learning rate as a multiple of the highest: a linear warm-up, then `schedule`."""
    ramp = max(1, round(warmup * steps))

    def factor(step: int) -> float:
        start = min(1.0, (step + 1) / ramp)
        if schedule == "step":
            return start * 0.1 ** ((2 * step >= steps) + (4 * step >= 3 * steps))
        if schedule == "cosine":
            return start * (1 + math.cos(math.pi * step / steps)) / 2
        return start

    return factor


def distribute(
    model: nn.Module,
    optimizer: Optimizer,
    method: Method,
    worker: Worker,
    sharding: str | None = None,
    replica_size: int = 2,
    **more: Any,
) -> tuple[Any, Any]:
    """Return what to call and what to step, so that the workers train one model together.

    With one of `SHARDINGS`, a worker has `replica_size` ranks.
    """
    if sharding == "node":
        network = DistributedDataParallel(model)
        more |= {"model": network, "replica_size": replica_size}
        return network, ConsensusOptimizer(optimizer, method, **more)
    if sharding == "fsdp2":
        shape = (worker.size // replica_size, replica_size)
        mesh = init_device_mesh(worker.device.type, shape, mesh_dim_names=("replica", "shard"))
        fully_shard(model, mesh=mesh["shard"])
        optimizer.param_groups[0]["params"] = list(model.parameters())
        return model, fsdp.consensus(model, optimizer, method, mesh, **more)
    if sharding:
        return _engine(
            model, optimizer, method, int(sharding[-1]), replica_size=replica_size, **more
        )
    if worker.engine == "deepspeed":
        return _engine(model, optimizer, method, **more)
    if method.gradient_bits and worker.engine == "torch":
        model = DistributedDataParallel(model)
    more |= {"model": model, "transport": worker.transport}
    return model, ConsensusOptimizer(optimizer, method, **more)


def _engine(
    model: nn.Module, optimizer: Optimizer, method: Method, stage: int = 0, **more: Any
) -> tuple[Any, Any]:
    """Return a DeepSpeed engine and its optimizer."""
    from consensus_opt.integrations import deepspeed

    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": 0.0,  # DeepSpeed clips at norm 1 by default
        "zero_optimization": {"stage": stage},
        "consensus": {"method": method, **more},
    }
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    return engine, deepspeed.consensus_of(engine)
