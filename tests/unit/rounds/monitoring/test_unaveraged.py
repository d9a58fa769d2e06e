"""Buffers that learn on each worker by themselves are told of before the first evaluation."""

import warnings

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import local_sgd
from consensus_opt.simulation import Simulation


class Centred(nn.Module):
    """Subtracts a centre that follows its inputs, as a codebook does."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate
        self.register_buffer("centre", torch.zeros(4))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.centre = self.centre.lerp(x.detach().mean(0), self.rate)
        self.calls = self.calls + 1
        return x - self.centre


def told(layer: nn.Module, period: int) -> list[str]:
    torch.manual_seed(0)
    workers = Simulation(nn.Sequential(nn.Linear(4, 4), layer), 3, local_sgd(period))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(4):
            workers.step(torch.randn(3, 8, 4), torch.randint(4, (3, 8)))
        workers.optimizer.eval()
    return [str(each.message) for each in caught if "buffers" in str(each.message)]


@pytest.mark.parametrize("period", [2, 100])
def test_a_buffer_that_learns_is_named_at_the_evaluation(period: int) -> None:
    (text,) = told(Centred(0.1), period)
    assert text.startswith("1 buffers of the model change in training: 1/centre. DDP keeps")


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(4), Centred(0.0)], ids=["statistics", "counter"])
def test_statistics_constants_and_counters_are_not(layer: nn.Module) -> None:
    assert told(layer, 2) == []
