"""Four processes and StackedTransport(4) follow the same trajectory, for every method."""

import pytest
import torch

from tests.support.engines import freeing
from tests.support.harness import run_ranks
from tests.support.parity import METHODS, assert_same, train_rank, train_stacked
from tests.support.shared_jobs import selected


def train_with_each(rank: int, names: list[str]) -> dict[str, torch.Tensor]:
    return {name: train_rank(rank, name) for name in freeing(names)}


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, torch.Tensor]]:
    names = selected(request, METHODS, "name")
    return run_ranks(4, train_with_each, names, timeout=300)


@pytest.mark.parametrize("name", METHODS)
def test_four_processes_follow_four_stacked_workers(
    ranks: list[dict[str, torch.Tensor]], name: str
) -> None:
    processes = torch.stack([each[name] for each in ranks])
    stacked = train_stacked(name, 4)
    assert_same(name, processes, stacked)
