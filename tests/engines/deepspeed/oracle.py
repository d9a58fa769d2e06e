"""What training with DeepSpeed should lead to: the same training without it."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, Method, StackedTransport
from tests.support.problems import DTYPES, gradient, mlp

STEPS = 6


def stacked(
    n: int,
    method: Method,
    dtype: str = "fp32",
    steps: int = STEPS,
    *,
    total: int | None = STEPS,
    schedule: Callable[[torch.optim.Optimizer], Any] | None = None,
    telemetry: Any = None,
) -> list[Tensor]:
    """The masters of n workers after each step, without DeepSpeed."""
    model = mlp().to(DTYPES[dtype])
    rows = torch.cat([p.detach().flatten() for p in model.parameters()]).float().repeat(n, 1)
    masters = nn.Parameter(rows)
    optimizer = ConsensusOptimizer(
        torch.optim.SGD([masters], lr=0.1, momentum=0.9, nesterov=True),
        method,
        transport=StackedTransport(n),
        total_steps=total,
        telemetry=telemetry,
    )
    scheduler = schedule(optimizer) if schedule is not None else None
    path = []
    for step in range(steps):
        gradients = [gradient(model, masters[m].detach(), m, step, dtype) for m in range(n)]
        masters.grad = torch.stack(gradients)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
        path.append(masters.detach().clone())
    return path


def close(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)
