"""Ranks that decide differently under ``consensus-opt run --method`` get an error, and no hang.

Ranks that are only slow get none.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.ledger import Operation
from consensus_opt.prefix import patches
from consensus_opt.prefix.watchdog import recorder, thread
from consensus_opt.prefix.watchdog.collectives import ScriptCollectives
from consensus_opt.prefix.watchdog.deadlocks import Standstill, find_deadlock
from tests.prefix.test_local_steps import adam, network, options, train
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.launchers import launch_loosely

POLL_SECONDS = 0.05
LONG_ENOUGH = 30 * POLL_SECONDS
"""Four times as long as the watchdog needs to be sure."""
ADVICE = "write consensus-opt run --method auto"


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
    thread.POLL_SECONDS = POLL_SECONDS
    patches.start(options("dppf(2)", 20))
    library, model, optimizer = start(launcher)
    rank = dist.get_rank() if library is dist else library.rank()
    for step in range(20):
        optimizer.zero_grad()
        loss = model(torch.randn(8, 16)).square().mean()
        loss.backward()
        if habit == "logs":
            dist.all_reduce(loss.detach())
        optimizer.step()
        if (rank, step) == (1, 7):
            library.barrier()  # as before a save


def run(launcher: str, habit: str) -> Any:
    return launch_loosely(launcher, 2, "tests.prefix.test_deadlocks", [launcher, habit])


@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun",
        pytest.param("horovodrun-gloo", marks=pytest.mark.horovod),
    ],
)
def test_the_error_names_the_step_the_barrier_and_the_prefix_that_works(launcher: str) -> None:
    job = run(launcher, "branches")
    assert job.status != 0
    line = next(each for each in job.output.splitlines() if "RankMismatchError" in each)
    in_step, in_script = line.split("and rank 1 waits in ")
    assert "test_deadlocks.py" in in_step
    has_buffers_to_broadcast = launcher == "torchrun"  # DDP asks about them in the forward pass
    assert ("(loss = model(" if has_buffers_to_broadcast else "(optimizer.step())") in in_step
    assert "(library.barrier()  # as before a save)" in in_script
    assert ADVICE in in_script


def test_ranks_in_different_calls_of_the_script_get_the_error_too() -> None:
    job = run("torchrun", "logs")
    assert job.status != 0
    for part in "rank 0 waits in all_reduce", "rank 1 waits in barrier", ADVICE:
        assert part in job.output


def start_rank(method: str, log: Path) -> Callable[[], None]:
    """Write standard error to the log, and return what takes a step."""
    os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    thread.POLL_SECONDS = POLL_SECONDS
    patches.start(options(method, 100))
    model = DDP(network())
    optimizer = adam(model)
    train(model, optimizer, steps=range(3))
    return lambda: train(model, optimizer, steps=range(1))


def send_to_rank_0(rank: int) -> None:
    if rank:
        dist.send(torch.ones(1), 0)
    else:
        for source in range(1, dist.get_world_size()):
            dist.recv(torch.ones(1), source)


def filter_in_python(seconds: float) -> None:
    """This loop may be found at a jump, which has no line number."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for number in range(100_000):
            if number < 0:
                return


def branch_after_other_calls(rank: int, method: str, call: str, log: Path) -> None:
    step = start_rank(method, log)
    pair = dist.new_group([0, 1])
    send_to_rank_0(rank)
    dist.monitored_barrier()
    dist.barrier()
    filter_in_python(10 * POLL_SECONDS)
    if rank == 0 and call == "barrier":
        dist.barrier()
    if rank == 0 and call == "broadcast":
        dist.broadcast(torch.ones(1), 1, pair)
    for _ in range(20):
        step()


@pytest.mark.parametrize(
    ("method", "call"), [("local_sgd(1)", "barrier"), ("gossip_sgd('ring')", "broadcast")]
)
def test_a_deadlock_is_found_whatever_the_script_did_before(
    method: str, call: str, tmp_path: Path
) -> None:
    run_ranks_loosely(3, branch_after_other_calls, method, call, log := tmp_path / "log")
    assert f"RankMismatchError: rank 0 waits in {call}, at {__file__}" in log.read_text()
    assert "thread" not in log.read_text()


def keep_others_waiting(rank: int, log: Path) -> None:
    """Rank 2 is late for each call. Rank 0 waits for it there, and rank 1 mostly in its step."""
    step = start_rank("local_sgd(1)", log)
    pair = dist.new_group([0, 2])
    value = torch.ones(1)

    def gather_after_monitored_barrier() -> None:
        dist.gather(value, [value.clone() for _ in range(3)] if rank == 0 else None)

    def leave_running_on_rank_1() -> Any:
        return dist.all_reduce(value, async_op=rank == 1)

    def start_later_on_rank_1() -> None:
        work = None if rank == 1 else dist.all_reduce(torch.ones(1), async_op=True)
        send_to_rank_0(rank)
        step()
        (work or dist.all_reduce(torch.ones(1), async_op=True)).wait()

    while "All ranks stand still" not in log.read_text() and rank == 2:
        time.sleep(POLL_SECONDS)
    send_to_rank_0(rank)
    step()
    dist.monitored_barrier()
    for call in (
        lambda: None,
        dist.barrier,
        gather_after_monitored_barrier,
        lambda: None if rank == 1 else dist.all_reduce(value, group=pair),
        leave_running_on_rank_1,
        start_later_on_rank_1,
    ):
        time.sleep(LONG_ENOUGH * (rank == 2))
        call()
        step()


def test_ranks_that_wait_for_a_slow_one_are_reported_and_left_in_peace(tmp_path: Path) -> None:
    run_ranks(3, keep_others_waiting, log := tmp_path / "log")
    report = next(each for each in log.read_text().splitlines() if "stand still" in each)
    assert "(dist.recv(torch.ones(1), source)), and rank 1 waits for the other workers" in report


def calls_that_a_hook_has_recorded(rank: int) -> list[int]:
    """torch records NCCL's calls with this hook. Its fake backend needs no GPU."""
    os.environ["TORCH_FR_BUFFER_SIZE"] = "8"
    dist.init_process_group("fake", rank=0, world_size=2, store=dist.HashStore())
    groups = dist.new_group(), dist.new_group()
    hooks = [dist.distributed_c10d.FlightRecorderHook.attach(each, [0, 1]) for each in groups]
    counts = []
    for group, calls in zip(groups, (3, 10), strict=True):
        for _ in range(calls):
            dist.all_reduce(torch.ones(1), group=group)
        begun = recorder.begun(ScriptCollectives())
        counts += [begun[each.group_name]["fake"] for each in groups]
    del hooks
    return counts


@pytest.mark.skipif(
    not hasattr(dist.distributed_c10d, "FlightRecorderHook"),
    reason="all backends record themselves",
)
def test_the_watchdog_reads_the_recorder_of_todays_nccl_backend() -> None:
    """Once the recorder has dropped a group's calls, the rank may have begun any number of them."""
    assert run_ranks(1, calls_that_a_hook_has_recorded) == [[3, 0, sys.maxsize, 10]]


def waits(*awaited: Operation, script: int, ours: int) -> Standstill:
    return Standstill("", list(awaited), {"script": {"": script}, "ours": {"": ours}})


BARRIER = Operation("script", "", 5, (0, 1, 2), name="barrier")
BROADCAST = BARRIER._replace(needs_all=False, name="broadcast")
ROUND = Operation("ours", "", 8, (0, 1, 2))
IN_BARRIER = waits(BARRIER, script=5, ours=7)
IN_BROADCAST = waits(BROADCAST, script=5, ours=7)
IN_ROUND = waits(ROUND, script=4, ours=8)
STANDSTILLS = {
    "each waits for the other": ([IN_BARRIER, IN_ROUND], {0, 1}),
    "the round is on a slow link": ([waits(BARRIER, script=5, ours=8), IN_ROUND], set()),
    "the barrier is on a slow link": ([IN_BARRIER, waits(ROUND, script=5, ours=8)], set()),
    "an earlier round has yet to end in the background": (
        [waits(BARRIER, ROUND._replace(number=7), script=5, ours=7), IN_ROUND],
        set(),
    ),
    "a wait is unknown": ([waits(script=5, ours=7), IN_ROUND], set()),
    "the source may be the third rank": ([IN_BROADCAST, IN_ROUND], set()),
    "no rank will be the source": ([IN_BROADCAST, IN_ROUND, IN_ROUND], {0, 1, 2}),
}


@pytest.mark.parametrize("name", STANDSTILLS)
def test_only_ranks_that_can_never_go_on_are_in_a_deadlock(name: str) -> None:
    standstills, expected = STANDSTILLS[name]
    assert set(find_deadlock(dict(enumerate(standstills)))) == expected


if __name__ == "__main__":
    main(*sys.argv[1:])
