"""An optimizer that is dropped leaves no thread, file descriptor or process group."""

import gc
import os
import threading
import time
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer
from consensus_opt.backends import ddp_buffers, lifelines
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import read_method
from tests.distributed.backends.test_dead_in_a_change import host_store_on_rank_0
from tests.prefix.test_local_steps import adam, are_equal, network, options, state_of, train
from tests.support.harness import run_ranks

METHODS = ["controlled_streaming", "local_sgd(2)", "quantized_gradients", "auto(link=40)"]


def resources() -> dict[str, int]:
    gc.collect()
    return {
        "threads": len(os.listdir("/proc/self/task")),
        "files": len(os.listdir("/proc/self/fd")),
        "groups": len(dist.distributed_c10d._world.pg_map),
    }


def await_lifelines() -> None:
    """Let the job's lifelines connect. They belong to its default group, and to no optimizer."""
    lifelines.watch_default_group()
    while any(each.name == "consensus-opt roster" for each in threading.enumerate()):
        time.sleep(0.05)
    while not lifelines._RUNNING[dist.group.WORLD].lines:
        time.sleep(0.05)
    time.sleep(0.1)  # the line opens its socket right after it is listed


def train_once(model: nn.Module, method: str, has_prefix: bool) -> None:
    ddp = DDP(model)
    optimizer: Any = adam(ddp)
    if not has_prefix:
        optimizer = ConsensusOptimizer(optimizer, read_method(method), model=ddp)
    train(ddp, optimizer, steps=range(14))


def drop_optimizers(rank: int, methods: list[str], has_prefix: bool) -> None:
    """The model stays, as for an evaluation."""
    host_store_on_rank_0(rank, timedelta(minutes=2))
    if has_prefix:
        patches.start(options(methods[0], steps=1000))
    model = network()
    if has_prefix:  # all its DDPs share one connection for their hooks
        train_once(model, *methods, has_prefix)
    await_lifelines()
    ddp_buffers._channel(dist.group.WORLD)  # like the lifelines, this belongs to the job
    dist.barrier()
    before = resources()
    for method in methods * 2:
        train_once(model, method, has_prefix)
        dist.barrier()
        deadline = time.monotonic() + 30  # a thread may outlive the call that has ended it
        while any(count > before[name] for name, count in resources().items()):
            assert time.monotonic() < deadline, (method, resources(), before)
            time.sleep(0.05)
    if has_prefix:
        model.eval()
        assert are_equal(state_of(model)[: model[0].weight.numel()]), "no common model is left"


def test_nothing_is_left_of_the_wrapper() -> None:
    run_ranks(2, drop_optimizers, METHODS, False)


@pytest.mark.parametrize("method", METHODS[1:])
def test_nothing_is_left_under_the_prefix(method: str) -> None:
    run_ranks(2, drop_optimizers, [method], True)
