"""A worker with NaN or infinity is named, and corrupts no other worker (C12).

One job of four ranks runs all checks; each asserts on every rank.
"""

import copy
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from consensus_opt import (
    NotFiniteError,
    PeerError,
    RankMismatchError,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
)
from tests.support.four_workers import wrap
from tests.support.launchers import Checks
from tests.support.problems import flat, mlp, train
from tests.support.shared_jobs import run_selected

CHECKS = Checks()


@CHECKS.add
def a_worker_that_is_not_finite_is_named_and_spoils_nobody(rank: int) -> None:
    methods = (local_sgd(2), dppf(2), diloco(2), local_sgd(2, delay=1, compress="int8"))
    for method, bad in zip(methods, [torch.nan, torch.inf] * 2, strict=True):
        model = mlp()
        model.table = nn.Parameter(torch.zeros(100_000))
        optimizer = wrap(model.parameters(), method, model=model, total_steps=9)
        train(model, optimizer, range(3), rank)
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        model.table.data[54_321] = bad if rank == 2 else 0.0
        for call in (optimizer.step, optimizer.synchronize, optimizer.eval):
            with pytest.raises(NotFiniteError, match=r"workers \[2\] have NaN") as raised:
                call()
        assert raised.value.ranks == (2,)
        assert flat(model).isfinite().all() == (rank != 2)
        model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1])
        train(model, optimizer, range(3, 7), rank)
        assert flat(model).isfinite().all()


@CHECKS.add
def in_gossip_all_ranks_hear_of_a_worker_that_is_not_finite(rank: int) -> None:
    model = mlp()
    optimizer = wrap(model.parameters(), gossip_sgd("ring"))
    train(model, optimizer, range(2), rank)
    model[0].bias.data[0] = torch.nan if rank == 2 else 0.0
    dist.barrier()
    with pytest.raises((NotFiniteError, PeerError, RankMismatchError), match=r"workers \[2\] have"):
        train(model, optimizer, range(2, 6), rank)
    assert flat(model).isfinite().all() == (rank != 2)


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
