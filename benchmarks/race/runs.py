"""One worker of a race: it trains the same model by each method, over whatever network it has.

A layer takes its share of a GPU's time for a step, and sleeps where the processor is faster. So the
network decides a race and not this machine, and DDP can send the gradients of the last layers while
the first ones are computed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.common import data, models
from benchmarks.common.evaluate import score
from benchmarks.train.trainer import fit, lr_factor
from consensus_opt import ConsensusOptimizer, Method, dppf, gossip_sgd, local_sgd

STEPS, BATCH, PERIOD = 120, 16, 4
STEP_SECONDS = 0.03
LOOK_EVERY = 5
BUCKET_MB = 0.05
"""A quarter of the model, as DDP's 25 MB are of a ResNet-50."""

Ready: TypeAlias = tuple[nn.Module, Optimizer | None]
Contender: TypeAlias = Callable[[nn.Module], Ready]
"""Returns what to call with images, and what to step after a backward pass."""


def build(split: data.Split) -> nn.Module:
    """Return the model: 58,346 parameters."""
    return models.build("cnn", split, width=32)


def sgd(parameters: Iterable[Tensor]) -> SGD:
    """Return the optimizer that all of them have; its learning rate moves with its steps."""
    optimizer = SGD(parameters, lr=0.1, momentum=0.9, nesterov=True, weight_decay=5e-4)
    schedule = LambdaLR(optimizer, lr_factor("cosine", 0.1, STEPS))
    optimizer.register_step_post_hook(lambda *_: schedule.step())
    return optimizer


def ddp(hook: Callable[..., Any] | None = None) -> Contender:
    """Average gradients in every step, as they are or through a hook of torch's."""

    def start(model: nn.Module) -> Ready:
        network = DistributedDataParallel(model, bucket_cap_mb=BUCKET_MB)
        if hook:
            network.register_comm_hook(None, hook)
        return network, sgd(model.parameters())

    return start


def torch_local_sgd(model: nn.Module) -> Ready:
    """Local SGD as torch has it."""
    averager = PeriodicModelAverager(period=PERIOD, warmup_steps=0)
    return model, PostLocalSGDOptimizer(sgd(model.parameters()), averager)


def decent_dp(model: nn.Module) -> Ready:
    """Gossip with one peer in every step, during the next one; it steps in the backward pass."""
    from decent_dp.ddp import DecentralizedDataParallel  # type: ignore[import-not-found]

    def optimizer(named: Sequence[tuple[str, Tensor]]) -> SGD:
        return sgd([parameter for _, parameter in named])

    more = {"topology": "one-peer-exp", "bucket_size_in_mb": BUCKET_MB}
    return DecentralizedDataParallel(model, optimizer, **more), None


def ours(method: Method) -> Contender:
    """Train by a method of this package."""

    def start(model: nn.Module) -> Ready:
        inner = sgd(model.parameters())
        return model, ConsensusOptimizer(inner, method, model=model, total_steps=STEPS)

    return start


ALONE = "local steps alone"
CONTENDERS: dict[str, Contender] = {
    ALONE: lambda model: (model, sgd(model.parameters())),
    "DDP": ddp(),
    # By its own name, torch refuses the hook without NCCL.
    "DDP, bf16 gradients": ddp(lambda group, bucket: bf16_compress_hook(group, bucket)),
    "torch PostLocalSGDOptimizer": torch_local_sgd,
    "decent-dp": decent_dp,
    "local SGD": ours(local_sgd(PERIOD)),
    "local SGD, overlap": ours(local_sgd(PERIOD, overlap=True)),
    "local SGD, delay 4": ours(local_sgd(PERIOD, delay=4)),
    "local SGD, delay 4, bf16": ours(local_sgd(PERIOD, delay=4, compress="bf16")),
    "DPPF": ours(dppf(PERIOD)),
    "DPPF, delay 4, bf16": ours(dppf(PERIOD, delay=4, compress="bf16")),
    "one-peer gossip": ours(gossip_sgd("one_peer_exponential", PERIOD)),
    "one-peer gossip, delay 4": ours(gossip_sgd("one_peer_exponential", PERIOD, delay=4)),
}


def race(names: Sequence[str], seed: int, folder: Path) -> list[dict[str, Any]]:
    """Train by each method in turn; a collective call, whose results rank 0 has.

    ``curve`` has the seconds of the slowest worker, and the accuracy of the workers' mean then.
    """
    split, found = data.load("digits"), []
    for name in names:
        torch.save(train(CONTENDERS[name], split, seed), folder / f"{dist.get_rank()}.pt")
        dist.barrier()  # the models go through files, and not over the slow network
        if dist.get_rank() == 0:
            ranks = [torch.load(folder / f"{rank}.pt") for rank in range(dist.get_world_size())]
            seconds, parameters = (torch.stack(each) for each in zip(*ranks, strict=True))
            accuracies = [accuracy(mean, split) for mean in parameters.mean(0)]
            curve = list(zip(seconds.amax(0).tolist(), accuracies, strict=True))
            found.append({"name": name, "seed": seed, "curve": curve})
        dist.barrier()
    return found


def train(contender: Contender, split: data.Split, seed: int) -> tuple[Tensor, Tensor]:
    """Return this worker's seconds and its parameters after every ``LOOK_EVERY`` steps."""
    torch.manual_seed(seed)
    model = build(split)
    pace(model)
    network, optimizer = contender(model)
    batches = data.stream(split, BATCH, dist.get_rank(), dist.get_world_size(), seed, count())
    todo = list(islice(batches, STEPS))
    seconds, parameters = [], []
    dist.barrier()
    start = time.perf_counter()
    for number, _ in enumerate(fit(network, optimizer, todo), start=1):
        if number % LOOK_EVERY == 0:
            seconds.append(time.perf_counter() - start)
            parameters.append(parameters_to_vector(model.parameters()).detach())
    return torch.tensor(seconds), torch.stack(parameters)


def pace(model: nn.Module) -> None:
    """Let a step take ``STEP_SECONDS``: a third of it forward, and two thirds backward."""
    layers = [module for module in model if isinstance(module, nn.Conv2d | nn.Linear)]
    share, busy = STEP_SECONDS / 3 / len(layers), time.thread_time()

    def wait(seconds: float) -> None:
        nonlocal busy  # waiting for the network is no work, and does not count
        time.sleep(max(0.0, seconds - (time.thread_time() - busy)))
        busy = time.thread_time()

    for layer in layers:
        layer.register_forward_pre_hook(lambda *_: wait(share))
        layer.register_full_backward_pre_hook(lambda *_: wait(2 * share))


def accuracy(parameters: Tensor, split: data.Split) -> float:
    """Return the part of the test images that a model with these parameters knows."""
    model = build(split)
    vector_to_parameters(parameters, model.parameters())
    return score(model, split.test_x, split.test_y)[1] / len(split.test_x)
