"""A small model with buffers, and its optimizer, for tests on real ranks."""

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD

from consensus_opt import (
    ConsensusOptimizer,
    Method,
)

State = dict[str, Tensor]


class Net(nn.Module):
    """BatchNorm, a frozen weight, and buffers of integers and truth values."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        torch.manual_seed(rank)
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
        self.frozen = nn.Parameter(torch.full((2,), float(rank)), requires_grad=False)
        self.register_buffer("count", torch.tensor([rank, 2**40 + rank]))
        self.register_buffer("mask", torch.tensor([rank % 2 == 0, rank % 2 == 1]))
        self.register_buffer("nothing", torch.zeros(0))

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x)


def snapshot(model: nn.Module) -> State:
    return copy.deepcopy(dict(model.state_dict()))


def wrap(model: nn.Module, method: Method, **options: Any) -> ConsensusOptimizer:
    inner = SGD(model.parameters(), lr=0.1, momentum=0.9)
    return ConsensusOptimizer(inner, method, model=model, timeout=60, **options)
