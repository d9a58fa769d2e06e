"""Helpers for checks that assert on each of four real ranks."""

from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import SGD

from consensus_opt import (
    ConsensusOptimizer,
    local_sgd,
)
from tests.support.problems import loss_of

NEVER = local_sgd(1000)


def wrap(parameters: Any, method: Any = NEVER, **options: Any) -> ConsensusOptimizer:
    return ConsensusOptimizer(SGD(parameters, 0.1, momentum=0.5), method, timeout=30, **options)


def of_all(tensor: Tensor) -> Tensor:
    rows = tensor.new_empty((4, *tensor.shape))
    dist.all_gather(list(rows), tensor.detach().contiguous())
    return rows


def step_all(model: nn.Module, optimizers: list[Any], rank: int, steps: int = 3) -> None:
    for step in range(steps):
        model.zero_grad()
        loss_of(model, rank, step).backward()
        for optimizer in optimizers:
            optimizer.step()
