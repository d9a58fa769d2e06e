"""Many rounds of all kinds in one job: memory, tensors, files and threads stay as they are.

280 rounds in CI; 2,800 with CONSENSUS_OPT_LONG=1.
"""

import gc
import operator
import os
import threading
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    consensus_control,
    controlled_streaming,
    dppf,
    gossip_sgd,
    local_sgd,
    quadratic_sync,
    quantized_gradients,
    streaming,
)
from tests.support.harness import run_ranks
from tests.support.launchers import launch, report
from tests.support.problems import batch
from tests.support.thoroughness import LONG

ROUNDS = 2800 if LONG else 280
ADAM = partial(torch.optim.AdamW, lr=0.001)
SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9)
SETUPS = [
    (controlled_streaming(), ADAM),
    (controlled_streaming(), SGD),
    (controlled_streaming(share=0.125, delay=8, topology="ring"), ADAM),
    (dppf(2, stream=True), SGD),
    (streaming(), ADAM),
    (local_sgd(1), SGD),
    (dppf(alpha=0.1, lam=0.1, period=1), SGD),
    (gossip_sgd("ring", state="average"), SGD),
    (gossip_sgd("one_peer_exponential", exchanges=2), SGD),
    (gossip_sgd("base2"), SGD),
    (consensus_control("ring", 0.1, (0.0, 1.0)), SGD),
    (quadratic_sync(0.1, min_period=1), SGD),
    (quantized_gradients(), SGD),
    (quantized_gradients(8), ADAM),
]


class Held(NamedTuple):
    """What a process holds. A small message that leaks shows in `tensors`, and not in `memory`."""

    memory: int
    tensors: int
    files: int
    system_threads: int
    python_threads: int


def held(optimizers: list[ConsensusOptimizer]) -> Held:
    for optimizer in optimizers:
        optimizer.connect()  # waits for the round in flight, and so for its thread
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    tensors = sum(issubclass(type(each), torch.Tensor) for each in gc.get_objects())
    files, tasks = (len(os.listdir(f"/proc/self/{name}")) for name in ("fd", "task"))
    return Held(pages * os.sysconf("SC_PAGE_SIZE"), tensors, files, tasks, threading.active_count())


def soak(rank: int, rounds: int) -> list[tuple[int, ...]]:
    """What is held after 10 rounds of each method, which warm up, and at the end."""
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(6, 400), nn.Tanh(), nn.Linear(400, 3)) for _ in SETUPS]
    models = [
        DDP(model) if method.gradient_bits and dist.is_initialized() else model
        for model, (method, _) in zip(models, SETUPS, strict=True)
    ]
    optimizers = [
        ConsensusOptimizer(inner(model.parameters()), method, timeout=60)
        for model, (method, inner) in zip(models, SETUPS, strict=True)
    ]
    found = []
    steps = rounds // len(SETUPS)
    for step in range(1, steps + 1):
        x, y = batch(rank, step)
        for model, optimizer in zip(models, optimizers, strict=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            if step % 10 == 2:
                optimizer.consensus_distance()
                with optimizer.averaged():
                    model(x)
                optimizer.load_state_dict(optimizer.state_dict())
        if step in (10, steps):
            found.append(tuple(held(optimizers)))
    for optimizer in optimizers:
        optimizer.synchronize()
    return found


def check(ranks: list[list[tuple[int, ...]]]) -> None:
    allowed = Held(memory=8 << 20, tensors=8, files=0, system_threads=0, python_threads=0)
    for warm, end in ranks:
        grown = Held(*(after - before for before, after in zip(warm, end, strict=True)))
        assert all(map(operator.le, grown, allowed, strict=True)), f"{Held(*warm)} grew by {grown}"


def test_nothing_grows_over_many_rounds() -> None:
    check(run_ranks(4, soak, ROUNDS, timeout=1200 if LONG else 300))


@pytest.mark.mpi
def test_nothing_grows_over_many_rounds_of_mpi() -> None:
    check(launch("mpirun", 2, "tests.fuzz.test_soak", timeout=1200 if LONG else 300))


if __name__ == "__main__":
    from mpi4py import MPI

    report(MPI.COMM_WORLD.Get_rank(), soak(MPI.COMM_WORLD.Get_rank(), ROUNDS))
