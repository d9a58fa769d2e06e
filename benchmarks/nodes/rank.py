"""One rank: it trains the ResNet, and times steps of the language model with and without rounds."""

from __future__ import annotations

import json
import logging
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.common.tasks import LANGUAGE_MODEL, RESNET, Task, loss
from benchmarks.nodes.pace import SECONDS, Pace
from consensus_opt import ConsensusOptimizer, Method, controlled_streaming, local_sgd
from consensus_opt.integrations.environment import place

WARM_UP = 4
NO_ROUNDS = local_sgd(10**6)
"""Gradients are averaged inside each node all the same."""
Step = Callable[[Tensor, Tensor], None]


def wrap(
    launcher: str, task: Task, model: nn.Module, method: Method, **options: Any
) -> tuple[ConsensusOptimizer, Step]:
    """Return the optimizer as a user of this launcher makes it, and one training step.

    The options are for DeepSpeed's configuration, or for DDP.
    """
    inner = task.optimizer(model.parameters())
    if launcher == "deepspeed":
        from consensus_opt.integrations import deepspeed

        config = engine_config(task) | options
        config["consensus"] = {"method": method, "replica_size": "node"}
        engine = deepspeed.initialize(model=model, optimizer=inner, config=config)[0]
        return deepspeed.consensus_of(engine), step_of_engine(engine)
    if launcher == "horovodrun":
        import consensus_opt.integrations.horovod as hvd

        hvd.init()
        optimizer = hvd.DistributedOptimizer(inner, method=method, model=model, replica_size="node")
    else:
        if launcher == "torchrun":
            dist.is_initialized() or dist.init_process_group("gloo")
            model = nn.parallel.DistributedDataParallel(model, **options)
        optimizer = ConsensusOptimizer(inner, method, model=model, replica_size="node")
    return optimizer, step_of(model, optimizer)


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


def batches(task: Task) -> Iterator[tuple[Tensor, Tensor]]:
    rank = place().rank
    return ((x[rank], y[rank]) for x, y in task.batches(seed=0, workers=4))


def train_resnet(launcher: str, steps: int) -> dict[str, float]:
    """Return the held-out loss of the mean model, and the number of workers."""
    torch.manual_seed(0)
    task = replace(RESNET, steps=steps)
    optimizer, step = wrap(launcher, task, model := task.model(), controlled_streaming())
    schedule = task.schedule(optimizer)
    for x, y in batches(task):
        step(x, y)
        schedule.step()
    with optimizer.averaged():
        return {"loss": round(task.held_out_loss(model), 4), "workers": optimizer.transport.size}


def time_steps(launcher: str, turns: int, steps: int = 8) -> dict[str, float]:
    """Return the median seconds of a step, and of the processor's time in it, in turns."""
    task = replace(LANGUAGE_MODEL, steps=WARM_UP + steps, batch=4)
    trainings, found = {}, {}
    for name, method in {"alone": NO_ROUNDS, "streaming": controlled_streaming()}.items():
        trainings[name] = wrap(launcher, task, model := task.model(), method)
        Pace(model, SECONDS)
    for _ in range(turns):
        for name, (optimizer, step) in trainings.items():
            clocks = []
            for x, y in batches(task):
                step(x, y)
                clocks.append(
                    torch.tensor([time.perf_counter(), time.process_time()], dtype=torch.float64)
                )
            wall, cpu = map(optimizer.mean_of, (clocks[-1] - clocks[WARM_UP - 1]) / steps)
            found.setdefault(name, []).append(wall)
            found.setdefault(f"{name}_cpu", []).append(cpu)
    return {name: round(statistics.median(each), 4) for name, each in found.items()}


if __name__ == "__main__":
    launcher, file, steps, turns = sys.argv[1:]
    logging.getLogger("consensus_opt").setLevel("ERROR")
    run = {
        "launcher": launcher,
        **train_resnet(launcher, int(steps)),
        **time_steps(launcher, int(turns)),
    }
    if place().rank == 0:
        Path(file).write_text(json.dumps(run))
