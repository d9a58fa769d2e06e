"""A training step as a user of each launcher writes it, with each node as one worker."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.common.tasks import Task, loss
from consensus_opt import ConsensusOptimizer, Method, local_sgd

NO_ROUNDS = local_sgd(10**6)
"""A method whose first round never comes. Gradients are still averaged inside each node."""
Step = Callable[[Tensor, Tensor], None]


class Wrapped(NamedTuple):
    optimizer: ConsensusOptimizer
    step: Step


def wrap(launcher: str, task: Task, model: nn.Module, method: Method, **options: Any) -> Wrapped:
    """Return the optimizer as a user of this launcher makes it, and one training step.

    The options are for DeepSpeed's configuration, or for DDP.
    """
    inner = task.optimizer(model.parameters())
    if launcher == "deepspeed":
        from consensus_opt.integrations import deepspeed

        config = engine_config(task) | options
        config["consensus"] = {"method": method, "replica_size": "node"}
        engine = deepspeed.initialize(model=model, optimizer=inner, config=config)[0]
        return Wrapped(deepspeed.consensus_of(engine), step_of_engine(engine))
    if launcher == "horovodrun":
        import consensus_opt.integrations.horovod as hvd

        hvd.init()
        optimizer = hvd.DistributedOptimizer(inner, method=method, model=model, replica_size="node")
    else:
        if launcher == "torchrun":
            if not dist.is_initialized():
                dist.init_process_group("gloo")
            model = nn.parallel.DistributedDataParallel(model, **options)
        optimizer = ConsensusOptimizer(inner, method, model=model, replica_size="node")
    return Wrapped(optimizer, step_of(model, optimizer))


def engine_config(task: Task) -> dict[str, Any]:
    return {
        "train_micro_batch_size_per_gpu": task.batch // 4,
        "steps_per_print": 10**6,
        "gradient_clipping": 0.0,
    }


def step_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> Step:
    def step(x: Tensor, y: Tensor) -> None:
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()

    return step


def step_of_engine(engine: Any) -> Step:
    def step(x: Tensor, y: Tensor) -> None:
        engine.backward(loss(engine(x), y))
        engine.step()

    return step
