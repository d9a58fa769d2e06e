"""A rank that dies or stops while a new method connects is named, also if it hosts the store."""

from concurrent.futures import Future
from datetime import timedelta
from typing import Any, NamedTuple

import pytest
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, PeerError, local_sgd, quantized_gradients
from consensus_opt.backends import stores
from consensus_opt.patching import wrap
from consensus_opt.worker.worker import Worker
from tests.distributed.backends.test_dead_ranks import fail
from tests.prefix.test_local_steps import adam, network, train
from tests.support.harness import run_ranks_loosely, side_by_side

TIMEOUTS = {"kill": timedelta(hours=1), "stop": timedelta(seconds=8)}
"""A death has to be noticed without the timeout."""
MOMENTS = {"before connecting": (Worker, "take_over"), "while connecting": (dist, "new_group")}


class Case(NamedTuple):
    victim: int
    how: str
    moment: str


CASES = [
    Case(1, "kill", "before connecting"),
    Case(1, "kill", "while connecting"),
    Case(0, "stop", "while connecting"),
    Case(0, "kill", "while connecting"),
    Case(1, "stop", "before connecting"),
]


def host_store_on_rank_0(rank: int, timeout: timedelta) -> None:
    store = stores.serve_store(stores.LOOPBACK, 0, timeout) if rank == 0 else None
    ports = [store and store.port]
    dist.broadcast_object_list(ports)
    dist.barrier()
    keep = dist.group.WORLD  # another rank may still be in the barrier
    dist.destroy_process_group()
    store = store or dist.TCPStore(stores.LOOPBACK, ports[0], timeout=timeout)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=keep.size(), timeout=timeout)


def change_method(rank: int, case: Case) -> tuple[int, ...]:
    timeout = TIMEOUTS[case.how]
    host_store_on_rank_0(rank, timeout)
    model = DDP(network(), find_unused_parameters=True)
    seconds = timeout.total_seconds()
    optimizer = ConsensusOptimizer(adam(model), local_sgd(1), model=model, timeout=seconds)
    train(model, optimizer, steps=range(2))

    def fail_in(original: Any, *args: Any, **kwargs: Any) -> Any:
        is_alone = original.__name__ == "new_group" and len(args[0]) == 1
        return original(*args, **kwargs) if is_alone else fail(case.how)

    if rank == case.victim:
        wrap(*MOMENTS[case.moment], fail_in)
    try:
        train(model, optimizer, steps=range(2, 14))
        optimizer.set_method(quantized_gradients())
    except PeerError as error:
        return error.ranks
    return ()


@pytest.fixture(scope="module")
def outcomes() -> dict[Case, Future[Any]]:
    return side_by_side(
        lambda case: run_ranks_loosely(3, change_method, case, lost=[case.victim]), CASES
    )


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case)))
def test_all_others_name_the_rank(case: Case, outcomes: dict[Case, Future[Any]]) -> None:
    others = [each for rank, each in enumerate(outcomes[case].result()) if rank != case.victim]
    assert others == [(case.victim,)] * 2
