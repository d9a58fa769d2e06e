"""Ranks that decide differently under ``consensus-opt run --method`` get an error, and no hang."""

from __future__ import annotations

import sys
import time
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt._prefix import patches
from consensus_opt._prefix.guarantees import watchdog
from tests.prefix.test_local_steps import adam, network, options
from tests.support.launchers import launch_loosely, report

POLL_SECONDS = 0.1
LONG_ENOUGH = 30 * POLL_SECONDS
"""Three times as long as the watchdog needs to be sure."""
ADVICE = "write consensus-opt run --method quantized_gradients"


def start(launcher: str) -> tuple[Any, Any, Any]:
    """Return the library, the model and its optimizer."""
    model = network()
    if launcher == "torchrun":
        dist.init_process_group("gloo")
        return dist, DDP(model), adam(model)
    import horovod.torch as hvd

    hvd.init()
    return hvd, model, hvd.DistributedOptimizer(adam(model), model.named_parameters())


def main(launcher: str, habit: str) -> None:
    watchdog.POLL_SECONDS = POLL_SECONDS
    patches.start(options("controlled_streaming", 20))
    library, model, optimizer = start(launcher)
    rank = dist.get_rank() if library is dist else library.rank()
    for step in range(20):
        optimizer.zero_grad()
        loss = model(torch.randn(8, 16)).square().mean()
        loss.backward()
        if habit == "logs":
            dist.all_reduce(loss.detach())
        optimizer.step()
        if habit != "evaluates" and (rank, step) == (1, 7):
            library.barrier()  # as before a save
        if habit == "evaluates" and step in (7, 12):
            time.sleep(LONG_ENOUGH * (rank == 0))
            if step == 12:  # now the other rank waits in a call of the script, and not in a step
                library.barrier()
    report(rank, "has ended")


def run(launcher: str, habit: str) -> Any:
    return launch_loosely(launcher, 2, "tests.prefix.test_deadlocks", [launcher, habit])


@pytest.mark.parametrize(
    "launcher", ["torchrun", pytest.param("horovodrun-gloo", marks=pytest.mark.horovod)]
)
def test_the_error_names_the_step_the_barrier_and_the_prefix_that_works(launcher: str) -> None:
    job = run(launcher, "branches")
    assert job.status != 0
    line = next(each for each in job.output.splitlines() if "RankMismatchError" in each)
    in_step, in_script = line.split("and rank 1 waits in a collective call")
    assert "test_deadlocks.py" in in_step
    assert "(optimizer.step())" in in_step
    assert "(library.barrier()  # as before a save)" in in_script
    assert ADVICE in in_script


def test_ranks_in_different_calls_of_the_script_get_the_error_too() -> None:
    job = run("torchrun", "logs")
    assert job.status != 0
    for part in "rank 0 waits in all_reduce", "rank 1 waits in barrier", ADVICE:
        assert part in job.output


def test_a_long_evaluation_is_left_in_peace() -> None:
    job = run("torchrun", "evaluates")
    assert job.reports == ["has ended"] * 2, job.output


if __name__ == "__main__":
    main(*sys.argv[1:])
