"""What each rank runs where one of them fails, parts from the others or is silent.

    mpirun -n 4 python -m tests.engines.mpi.failures NAME

It reports what the others see; test_mpi.py says what they should.
"""

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest
import torch

from consensus_opt import ConsensusOptimizer, PeerError, RankMismatchError, gossip_sgd, local_sgd
from consensus_opt.backends import failure_detection
from consensus_opt.backends.mpi.runtime import EXITS
from consensus_opt.integrations.mpi import MPITransport
from consensus_opt.topology import topology
from tests.engines.mpi.rank import RANK, SIZE, WORLD, sgd
from tests.support import uneven
from tests.support.launchers import Checks, report
from tests.support.problems import mlp, train
from tests.support.topologies import exchange

FAILURES = Checks()


@FAILURES.add
def rank_1_is_lost() -> None:
    """Rank 1 parts from the others, makes two transports, and is silent; three calls find out."""
    failure_detection._LAST_RANK_SECONDS = 0.1  # the last one will not report
    parted = ranks_part()
    others = WORLD.Split(int(RANK == 1))
    gossip, collective = MPITransport(timeout=1.0), MPITransport(timeout=1.0)
    if RANK == 1:
        report(RANK, parted)
        time.sleep(3600)
    row, ring = torch.ones(8), topology("ring").mixing(SIZE, 0)
    calls: dict[str, Callable[[], Any]] = {
        "exchange": lambda: [exchange(gossip, row, ring) for _ in range(3)],
        "mean": lambda: collective.mean(row),
        "construction": lambda: MPITransport(timeout=1.0),
    }
    report(RANK, parted | {name: peers_missing(call) for name, call in calls.items()})
    others.Barrier()
    raise KeyError("all have reported")


def peers_missing(call: Callable[[], Any]) -> tuple[tuple[int, ...], str]:
    try:
        call()
    except PeerError as error:
        return error.ranks, str(error)
    return (), "nothing"


@FAILURES.add
def raise_on_rank_1() -> None:
    """An ordinary script whose rank 1 fails in its third step, beside a hook of the user."""

    def noted(*error: Any) -> None:
        print("the user's hook ran", file=sys.stderr)
        before(*error)

    before, sys.excepthook = sys.excepthook, noted
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), local_sgd(1), timeout=3600)
    for step in range(10):
        train(model, optimizer, [step], RANK)
        report(RANK, step)
        if step == 2 and RANK == 1:
            raise KeyError("on purpose")


@FAILURES.add
def exit_on_rank_1() -> None:
    """Rank 1 ends the program in its third step, and says nothing."""
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), gossip_sgd("ring"), timeout=3)
    train(model, optimizer, range(2), RANK)
    if RANK == 1:
        report(RANK, {})
        sys.exit()
    report(RANK, {"step": peers_missing(lambda: train(model, optimizer, range(2, 6), RANK))})


@FAILURES.add
def no_data_on_rank_1() -> None:
    """A script that fails before there is an optimizer, for which the others wait."""
    if RANK == 1:
        raise FileNotFoundError("no data")
    ConsensusOptimizer(sgd(mlp()), local_sgd(1), timeout=3600)


@FAILURES.add
def all_exit_and_rank_0_is_late() -> None:
    """Rank 2 has exited while its neighbours still wait for rank 0, which then saves."""
    transport = MPITransport(timeout=3600)
    time.sleep(2 * (RANK == 0))
    exchange(transport, torch.ones(8), topology("ring").mixing(SIZE, 0))
    time.sleep(2 * (RANK == 0))
    report(RANK, "saved")
    if RANK == 3:
        raise SystemExit(85)
    sys.exit(85)


@FAILURES.add
def status_on_rank_1() -> None:
    """Rank 1 exits while the other waits for it in a step."""
    optimizer = ConsensusOptimizer(sgd(mlp()), gossip_sgd("ring"), timeout=3600)
    optimizer.step()
    if RANK == 1:
        sys.exit(85)
    optimizer.step()


@FAILURES.add
def exit_inside_a_node() -> None:
    """Rank 1 exits while the other waits for its gradients, which MPI does not carry."""
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), local_sgd(9), replica_size=2, timeout=3600)
    train(model, optimizer, range(2), RANK)
    if RANK == 1:
        sys.exit(85)
    train(model, optimizer, [2], RANK)


@FAILURES.add
def status_after_the_other_has_ended() -> None:
    if RANK == 0:
        time.sleep(1)
        exit(85)  # the builtin


@FAILURES.add
def system_exit_on_rank_1() -> None:
    """Rank 1 exits while the other waits for it in a collective, after an exit that was caught."""
    with suppress(SystemExit):
        sys.exit("caught")
    transport = MPITransport(timeout=3600)
    if RANK == 1:
        raise SystemExit(85)
    transport.mean(torch.ones(8))


@FAILURES.add
def exit_before_the_users_barrier() -> None:
    MPITransport(timeout=2)
    if WORLD.rank == 1:
        raise SystemExit(85)
    WORLD.Barrier()


@FAILURES.add
def rank_0_works_on_alone() -> None:
    """Rank 1 ends well. Rank 0 outlasts the timeout, and its wildcards see no exit notice."""
    MPITransport(timeout=2)
    if RANK == 1:
        WORLD.send("a result", 0)
        return
    time.sleep(7)
    received = WORLD.recv()
    assert not any(WORLD.iprobe() for _ in range(100))
    print("rank 0 got", received)


@FAILURES.add
def rank_0_polls_late() -> None:
    """Rank 0 loses the CPU after a poll. Meanwhile rank 1 sends its message, and then gives up."""
    transport = MPITransport(timeout=60)
    row, received = torch.full((8,), RANK + 1.0), torch.zeros(8)
    if RANK == 0:
        with patch.object(EXITS, "check", lambda _: time.sleep(1)):
            transport.post([(1, row)], [(1, received)]).wait()
        with pytest.raises(RankMismatchError, match="on purpose"):
            transport.mean(row)
    else:
        time.sleep(0.2)
        transport.post([(0, row)], [(0, received)]).wait()
        with pytest.raises(RankMismatchError, match="on purpose"):
            transport.give_up("on purpose")
    report(RANK, received.mean().item())


def ranks_part() -> dict[str, Any]:
    """Rank 1 skips a step, has other parameters, and leaves its loop early: what the others see."""
    seen: dict[str, Any] = {"skipped": uneven.skip_a_step(RANK, "local_sgd")[-1]}
    seen["mismatch"] = uneven.add_a_group_alone(RANK)
    WORLD.Barrier()
    seen["left"] = uneven.leave_early(RANK, "ring")
    WORLD.Barrier()
    return seen


if __name__ == "__main__":
    WORLD.Barrier()  # imports take longer on one rank than on another; timeouts below are short
    FAILURES[sys.argv[1]]()
