"""Exposed steps on real ranks under DDP."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import ConsensusOptimizer, controlled_streaming
from tests.support.harness import run_ranks


def trained(rank: int, exposed: set[int]) -> Tensor:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
    ddp = DistributedDataParallel(model, bucket_cap_mb=0.01)
    method = controlled_streaming(share=0.5)
    optimizer = ConsensusOptimizer(torch.optim.Adam(model.parameters()), method, model=ddp)
    stopwatch = optimizer.workers.context.timer._stopwatch
    torch.manual_seed(1 + rank)
    for clock in range(1, 8):
        optimizer.zero_grad()
        for _ in range(2):
            ddp(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        if clock + 1 in exposed:
            optimizer._worker.expose()
        assert bool(stopwatch.running and stopwatch.running.is_exposed) == (clock + 1 in exposed)
    optimizer.synchronize()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def are_equal(rank: int) -> bool:
    return torch.equal(trained(rank, set()), trained(rank, {3, 4, 6}))


@pytest.mark.parametrize("ranks", [2, 3])
def test_exposing_a_step_changes_no_bit(ranks: int) -> None:
    assert run_ranks(ranks, are_equal) == [True] * ranks
