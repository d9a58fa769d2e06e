"""Checks that need an engine and no drawn plan; they run in the same jobs as the plans."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from consensus_opt import quantized_gradients
from tests.differential.changes.engines import ENGINES
from tests.differential.changes.plans import METHODS, Plan
from tests.support.leftovers import assert_twenty_changes_leave_nothing
from tests.support.problems import batch, mlp


def twenty_changes_leave_nothing(engine: str, rank: int, folder: Path) -> None:
    training = ENGINES[engine](Plan(2, "controlled streaming"), rank, folder, False)
    training.wrap()
    optimizer = training.optimizer
    assert_twenty_changes_leave_nothing(training.model, optimizer, lambda: training.step(0))


def rank_0_resumes_for_all(engine: str, rank: int, folder: Path) -> None:
    """Horovod's scripts load on rank 0 alone, and broadcast."""
    from consensus_opt.integrations import horovod as hvd

    for first, second in ("8 bits", "local SGD"), ("streaming", "exact"):
        plan = Plan(1, first, {2: second})
        saved, resumed = (ENGINES[engine](plan, rank, folder, False) for _ in range(2))
        saved.wrap()
        for step in range(4):
            saved.before_step(step)
            saved.step(step)
        saved.save()
        resumed.wrap()
        if rank == 0:
            resumed.load()
        resumed.load_others(hvd.broadcast_object(resumed.others()))
        hvd.broadcast_parameters(resumed.model.state_dict(), 0)
        hvd.broadcast_optimizer_state(resumed.optimizer, 0)
        assert (resumed.optimizer.method, resumed.optimizer.clock) == (METHODS[second], 4)
        for step in range(4, 6):
            resumed.step(step)
        rows = hvd.allgather(resumed.values()[None])
        assert torch.equal(rows, rows[:1].expand_as(rows))
        assert not torch.equal(resumed.values(), saved.values())


def another_sharding_resumes_with_the_new_method(engine: str, rank: int, folder: Path) -> None:
    for first, second in ("8 bits", "local SGD"), ("streaming", "exact"):
        plans = Plan(2, first, {2: second}), Plan(1, first)
        saved, resumed = (ENGINES[engine](each, rank, folder / first, False) for each in plans)
        saved.wrap()
        for step in range(4):
            saved.before_step(step)
            saved.step(step)
        saved.save()
        resumed.wrap()
        resumed.load()
        assert (resumed.optimizer.method, resumed.optimizer.clock) == (METHODS[second], 4)
        resumed.step(4)
        own = resumed.values()
        dist.broadcast(of_rank_0 := own.clone(), 0)
        assert torch.equal(own, of_rank_0) == (second == "exact" or rank == 0)


def offloading_refuses_identical_workers(engine: str, rank: int, folder: Path) -> None:
    from consensus_opt.integrations import deepspeed

    config = {
        "train_micro_batch_size_per_gpu": 8,
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 32},
        "zero_force_ds_cpu_optimizer": False,
        "consensus": {"method": METHODS["local SGD"], "replica_size": 2},
    }
    config["zero_optimization"]["offload_optimizer"] = {"device": "cpu"}
    inner = torch.optim.Adam((model := mlp()).parameters())
    job, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)
    optimizer = deepspeed.consensus_of(job)
    for step in range(2):
        with pytest.raises(ValueError, match="leave out all offloading"):
            optimizer.set_method(quantized_gradients())
        job.backward(job(batch(rank, step)[0]).square().mean())
        job.step()
    assert (optimizer.method, optimizer.clock) == (METHODS["local SGD"], 2)


SCENARIOS: dict[str, tuple[Callable[[str, int, Path], None], list[str]]] = {
    each.__name__: (each, engines)
    for each, engines in [
        (twenty_changes_leave_nothing, ["DDP", "FSDP2", "MPI", "Horovod", "ZeRO 0", "ZeRO 2"]),
        (rank_0_resumes_for_all, ["Horovod"]),
        (another_sharding_resumes_with_the_new_method, ["ZeRO 2"]),
        (offloading_refuses_identical_workers, ["ZeRO 2"]),
    ]
}
"""By name, each check and the engines that run it."""
