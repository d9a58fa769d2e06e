"""Four processes and StackedTransport(4) follow the same trajectory, for every method."""

from __future__ import annotations

import pytest
import torch

from tests.support.harness import run_ranks
from tests.support.parity import METHODS, assert_same, train_rank, train_stacked


@pytest.mark.parametrize("name", METHODS)
def test_four_processes_follow_four_stacked_workers(name: str) -> None:
    processes = torch.stack(run_ranks(4, train_rank, name))
    stacked = train_stacked(name, 4)
    assert_same(name, processes, stacked)
