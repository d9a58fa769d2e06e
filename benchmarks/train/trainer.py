"""The trainer of real ranks: `distribute` is all that differs between engines and methods."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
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


def fit(network: Any, optimizer: Any, batches: Iterable[tuple[Tensor, Tensor]]) -> Iterator[Tensor]:
    """Take a step for each batch and yield its loss; no optimizer where backward() steps."""
    network.train()
    for images, labels in batches:
        loss = F.cross_entropy(network(images), labels)
        if hasattr(network, "backward"):  # a DeepSpeed engine
            network.backward(loss)
            network.step()
        else:
            (optimizer or network).zero_grad()
            loss.backward()
            if optimizer is not None:
                optimizer.step()
        yield loss.detach()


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
    method: Method | dict[str, Any] | None,
    worker: Worker,
    sharding: str | None = None,
    replica_size: int = 2,
    **more: Any,
) -> tuple[Any, Any]:
    """Return what to call and what to step, so that the workers train one model together.

    The method is None for synchronous SGD, and may be a whole DeepSpeed configuration. With one of
    `SHARDINGS`, a worker has `replica_size` ranks.
    """
    if method is None:
        return _average_gradients(model, optimizer, worker)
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
    more |= {"model": model, "transport": worker.transport}
    return model, ConsensusOptimizer(optimizer, method, **more)


def _average_gradients(
    model: nn.Module, optimizer: Optimizer, worker: Worker
) -> tuple[nn.Module, Any]:
    """Synchronous SGD, as users of each engine write it."""
    if worker.engine in ("torch", "deepspeed"):
        return DistributedDataParallel(model), optimizer
    if worker.engine == "horovod":
        import horovod.torch as hvd

        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        return model, hvd.DistributedOptimizer(optimizer, model.named_parameters())

    def average(*_: Any) -> None:
        for parameter in model.parameters():
            worker.transport.mean(parameter.grad.view(-1))

    optimizer.register_step_pre_hook(average)
    return model, optimizer


def _engine(
    model: nn.Module, optimizer: Optimizer, config: Any, stage: int = 0, **more: Any
) -> tuple[Any, Any]:
    """Return a DeepSpeed engine and its optimizer, for a configuration or a method."""
    from consensus_opt.integrations import deepspeed

    if isinstance(config, Method):  # DeepSpeed clips at norm 1 by default
        config = {
            "train_micro_batch_size_per_gpu": 1,
            "gradient_clipping": 0.0,
            "consensus": {"method": config},
        }
    config["consensus"] |= more
    if stage:
        config["zero_optimization"] = {"stage": stage}
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    return engine, deepspeed.consensus_of(engine)
