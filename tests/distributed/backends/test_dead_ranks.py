"""A rank that dies, stops, fails or sleeps: the others raise an error that names it (C9)."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

from consensus_opt import ConsensusOptimizer, Method, PeerError, gossip_sgd, local_sgd
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support import streamed
from tests.support.harness import RankFailed, run_ranks_loosely

TIMEOUT, SPARE = 4.0, 12.0
METHODS: dict[str, Method] = {
    "local_sgd": local_sgd(1),
    "ring": gossip_sgd("ring"),
    "one_peer": gossip_sgd("one_peer_exponential"),
}


def fail(how: str) -> None:
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
    if how == "raise":
        raise ValueError("a bad batch")
    time.sleep(2 * TIMEOUT + SPARE)


def train_until_rank_1_fails(rank: int, name: str, how: str) -> tuple[tuple[int, ...], str]:
    torch.manual_seed(0)
    model = nn.Linear(300, 400)
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, METHODS[name], timeout=TIMEOUT)
    for _ in range(3):
        optimizer.step()
    if rank == 1:
        fail(how)
    try:
        for _ in range(4):  # the news takes a step to come to who is not a neighbour
            optimizer.step()
    except PeerError as error:
        return error.ranks, str(error)
    return (), "nothing happened"


@pytest.mark.parametrize("how", ["kill", "stop", "raise", "sleep"])
def test_R038_R094_a_rank_that_does_not_answer_is_named_by_all_others_in_time(how: str) -> None:
    def run(name: str) -> list[Any]:
        # Noticed within the timeout, agreed on within another one.
        limit = 2 * TIMEOUT + SPARE
        return run_ranks_loosely(4, train_until_rank_1_fails, name, how, timeout=limit, lost=[1])

    with ThreadPoolExecutor() as pool:
        outcomes = dict(zip(METHODS, pool.map(run, METHODS), strict=True))
    for name, outcome in outcomes.items():
        for rank in (0, 2, 3):
            assert not isinstance(outcome[rank], RankFailed), f"{name}: {outcome[rank]}"
            ranks, text = outcome[rank]
            assert ranks == (1,), f"{name}, rank {rank}: {text}"
            assert f"rank 1 does not answer rank {rank}: dead, stopped, or not in" in text
            assert "the same call within 4 s" in text
            assert "Look at the log of that rank" in text


def stream_until_rank_1_dies(rank: int, named: Path) -> tuple[int, ...]:
    def die() -> None:
        torch.distributed.barrier()
        if rank == 1:
            time.sleep(1)  # until the others have left the barrier
            fail("kill")

    with streamed.without_liveness_check():
        optimizer, _ = streamed.in_flight(TorchTransport, die)
    while rank == 2 and not named.exists():
        time.sleep(0.05)
    with pytest.raises(PeerError) as caught:
        optimizer.step()
    named.touch()
    return caught.value.ranks


def test_only_a_step_that_needs_the_round_looks_for_the_dead_and_names_no_busy_rank(
    tmp_path: Path,
) -> None:
    """A job that ends after the round does not wait for the check; rank 2 steps after rank 0."""
    first, _, last = run_ranks_loosely(3, stream_until_rank_1_dies, tmp_path / "named", lost=[1])
    assert (first, last) == ((1,), (1,))


def train_until_node_1_dies(rank: int) -> str:
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 4))
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, local_sgd(1), model=model, replica_size=2, timeout=60)
    optimizer.step()
    torch.distributed.barrier()
    if rank >= 2:
        time.sleep(1)  # until the others have left the barrier
        fail("kill")
    with pytest.raises(PeerError) as caught:
        optimizer.step()
    return str(caught.value)


def test_with_several_ranks_in_a_worker_the_message_has_the_ranks_of_the_job() -> None:
    first, second, *_ = run_ranks_loosely(4, train_until_node_1_dies, timeout=90, lost=[2, 3])
    assert first.startswith("rank 2 does not answer rank 0:")
    assert second.startswith("rank 3 does not answer rank 1:")
