"""The mean model of stacked workers, with several optimizers and with sparse gradients."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    dppf,
    local_sgd,
)
from consensus_opt.transports import SoloTransport
from tests.support.problems import random_rows, same

N = 4
ROWS = random_rows(N, 6)


def wrap(parameters: Any, method: Method, lr: float = 0.1, **options: Any) -> ConsensusOptimizer:
    inner = SGD(parameters, lr=lr, momentum=options.pop("momentum", 0.0))
    return ConsensusOptimizer(inner, method, transport=StackedTransport(N), **options)


class Two(nn.Module):
    """A model of which two optimizers train a layer each."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Parameter(ROWS.clone()), nn.Parameter(ROWS.clone())


@pytest.mark.parametrize(
    "method", [local_sgd(100), local_sgd(4, delay=1), local_sgd(4, overlap=True), dppf(4)], ids=str
)
def test_two_optimizers_over_one_model_bring_back_what_each_trains(method: Method) -> None:
    model = Two()
    optimizers = [wrap([p], method, model=model, total_steps=12) for p in model.parameters()]
    for step in range(12):
        for parameter, optimizer in zip(model.parameters(), optimizers, strict=True):
            parameter.grad = random_rows(N, 6, seed=step)
            optimizer.step()
        own = [p.detach().clone() for p in model.parameters()]
        for optimizer in optimizers:
            optimizer.eval()
        assert all(same(p[0], p[1]) for p in model.parameters())
        for optimizer in optimizers:
            optimizer.train()
        if not method.delay:  # a round that was on its way has landed
            assert same([p.detach() for p in model.parameters()], own)


def test_a_sparse_gradient_is_no_hindrance_to_an_evaluation() -> None:
    model = nn.Embedding(20, 4, sparse=True)
    transport = SoloTransport()
    optimizer = ConsensusOptimizer(
        SGD(model.parameters(), lr=0.1), local_sgd(4), model=model, transport=transport
    )
    model(torch.tensor([1, 2])).sum().backward()
    own = model.weight.detach().clone()
    with optimizer.averaged():
        model.weight.data.zero_()
    assert same(model.weight.detach(), own)
    assert optimizer.mean_model.in_place is None
