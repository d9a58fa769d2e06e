"""Stacked workers that train on noise."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, Method, RoundRecord, StackedTransport

ADAM, SGD = partial(torch.optim.Adam, lr=0.01), partial(torch.optim.SGD, lr=0.01, momentum=0.9)


class Run:
    """Workers whose gradients are noise, so that only rounds hold them together."""

    def __init__(
        self, method: Method, n: int = 4, inner: Any = ADAM, sizes: Any = (4000, 96), **like: Any
    ) -> None:
        torch.manual_seed(0)
        self.x = nn.ParameterList(torch.randn(k, **like).repeat(n, 1) for k in sizes)
        self.records: list[RoundRecord] = []
        self.optimizer = ConsensusOptimizer(
            inner(self.x.parameters()),
            method,
            model=self.x,
            transport=StackedTransport(n),
            telemetry=self.records.append,
            total_steps=400,
        )

    def train(self, steps: int, change: Callable[..., object] = lambda *_: None) -> Run:
        for _ in range(steps):
            torch.manual_seed(self.optimizer.clock + 1)
            for p in self.x:
                p.grad = torch.randn_like(p)
            with torch.no_grad():
                change(*self.x)
            self.optimizer.step()
        return self

    def values(self) -> Tensor:
        return torch.cat(list(self.x), 1).detach()

    def distance(self) -> float:
        return self.optimizer.consensus_distance()
