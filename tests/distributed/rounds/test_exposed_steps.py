"""Exposed steps on real ranks under DDP."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import ConsensusOptimizer, Method, controlled_streaming, quantized_gradients
from consensus_opt.rounds.step_timer import Stopwatch
from tests.support.harness import run_ranks

METHODS = quantized_gradients(32), quantized_gradients(), controlled_streaming(share=0.5)


def trained(rank: int, method: Method, exposed: set[int]) -> Tensor:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
    ddp = DistributedDataParallel(model, bucket_cap_mb=0.01)
    optimizer = ConsensusOptimizer(torch.optim.Adam(model.parameters()), method, model=ddp)
    stopwatch = Stopwatch()
    torch.manual_seed(1 + rank)
    for clock in range(1, 8):
        optimizer.zero_grad()
        for _ in range(2):
            ddp(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        stopwatch.lap(clock, torch.device("cpu"))
        if clock + 1 in exposed:
            optimizer._keeper.expose()
    assert {lap.clock for lap in stopwatch.take() if lap.is_exposed} == exposed
    optimizer.synchronize()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def are_equal(rank: int) -> list[bool]:
    return [
        torch.equal(trained(rank, method, set()), trained(rank, method, {2, 3, 6}))
        for method in METHODS
    ]


@pytest.mark.parametrize("ranks", [2, 3])
def test_exposing_a_step_changes_no_bit(ranks: int) -> None:
    assert run_ranks(ranks, are_equal) == [[True] * len(METHODS)] * ranks
