"""No rank waits in the store for one that has ended, although the job's timeout is an hour."""

import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, PeerError, local_sgd
from consensus_opt.backends import departures, lifelines, stores
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.prefix import patches
from tests.distributed.backends.test_dead_in_a_change import host_store_on_rank_0
from tests.distributed.backends.test_dead_ranks import fail
from tests.prefix.test_local_steps import adam, network, options, train
from tests.support.harness import run_ranks, run_ranks_loosely, side_by_side

HOUR = timedelta(hours=1)
VICTIM = 1


def end_victim() -> None:
    dist.barrier()
    if dist.get_rank() == VICTIM:
        time.sleep(0.3)  # the others have to leave the barrier
        fail("kill")


def in_the_first_batch() -> None:
    patches.start(options("auto"))
    model = DDP(torch.nn.Linear(16, 16))  # a broadcast of buffers would fail first
    end_victim()
    train(model, adam(model))


def before_the_first_optimizer() -> None:
    """Without the prefix, this rank has never run any code of the package."""
    end_victim()
    ConsensusOptimizer(adam(network()), local_sgd(2))


def before_a_new_optimizer() -> None:
    model = network()
    train(model, ConsensusOptimizer(adam(model), local_sgd(2)), steps=range(2))
    end_victim()
    ConsensusOptimizer(adam(network()), local_sgd(2))


def before_a_group_of_the_script() -> None:
    lifelines.watch_default_group()  # as the prefix does
    end_victim()
    with pytest.raises(RuntimeError):  # torch's own error
        dist.new_group(timeout=HOUR)
    TorchTransport()


MOMENTS = [
    in_the_first_batch,
    before_the_first_optimizer,
    before_a_new_optimizer,
    before_a_group_of_the_script,
]


def named_ranks(rank: int, moment: Callable[[], None]) -> tuple[int, ...]:
    host_store_on_rank_0(rank, HOUR)
    with pytest.raises(PeerError, match="rank 1 has ended") as caught:
        moment()
    return caught.value.ranks


@pytest.fixture(scope="module")
def outcomes() -> dict[Any, Future[Any]]:
    return side_by_side(
        lambda moment: run_ranks_loosely(2, named_ranks, moment, lost=[VICTIM]), MOMENTS
    )


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_rank_that_has_ended_is_named(moment: Any, outcomes: dict[Any, Future[Any]]) -> None:
    assert outcomes[moment].result()[0] == (VICTIM,)


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.05)


def go_on_without_the_victim(rank: int) -> float:
    host_store_on_rank_0(rank, HOUR)
    lifelines.watch_default_group()
    end_victim()
    wait_until(lambda: departures.among([VICTIM]))
    if rank == 2:
        time.sleep(3)  # longer than a group may connect if the victim is one of its members
    values = torch.tensor([float(rank)])
    TorchTransport(dist.new_group([0, 2])).mean(values)
    return values.item()


def test_ranks_still_wait_for_a_slow_one_after_another_has_ended() -> None:
    first, _, last = run_ranks_loosely(3, go_on_without_the_victim, lost=[VICTIM])
    assert first == last == 1.0


def start_again_with_the_same_store(rank: int) -> list[int]:
    """torchrun's agent keeps the store, with the ports of the first group's lifelines."""
    store = stores.serve_store(stores.LOOPBACK, 0, HOUR) if rank == 0 else None
    ports = [store and store.port]
    dist.broadcast_object_list(ports)
    store = store or dist.TCPStore(stores.LOOPBACK, ports[0], timeout=HOUR)
    groups = []  # another rank may still be in the last call of one
    for attempt in range(2):
        dist.barrier()
        groups.append(dist.group.WORLD)
        dist.destroy_process_group()
        dist.init_process_group("fake", store=store, rank=rank, world_size=2)
        if attempt and rank:
            time.sleep(1.5)  # the other rank looks for its entry meanwhile
        lifelines.watch_default_group()
        wait_until(lambda: dist.group.WORLD in departures.GONE)
    time.sleep(1)
    gone = departures.among(range(2))
    store.set(f"done {rank}", "")
    store.wait(["done 0", "done 1"])
    time.sleep(0.3)  # rank 0 takes the store with it
    return gone


def test_the_ranks_of_a_new_default_group_have_not_ended_with_the_earlier_one() -> None:
    assert run_ranks(2, start_again_with_the_same_store) == [[], []]
