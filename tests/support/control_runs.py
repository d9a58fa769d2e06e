"""Runs of stacked workers whose consensus distance is controlled."""

from collections.abc import Callable
from typing import Any

from torch import Tensor

from consensus_opt import Method, RoundRecord
from tests.support.problems import random_rows, stacked

N, WIDTH, ALWAYS = 8, 400, (0.0, 1.0)


def run(
    method: Method,
    steps: int,
    rows: Tensor | None = None,
    lr: float = 0.1,
    check: Callable[[RoundRecord, Tensor], Any] = lambda record, rows: None,
    **options: Any,
) -> tuple[Tensor, list[RoundRecord]]:
    """Workers with a target of their own each, pulled there by noisy gradients."""
    rows = random_rows(1, WIDTH).repeat(N, 1) if rows is None else rows
    records: list[RoundRecord] = []
    parameter, optimizer = stacked(rows, method, lr, telemetry=records.append, **options)
    targets = random_rows(len(rows), rows.shape[1], seed=9, dtype=rows.dtype)
    for step in range(steps):
        noise = random_rows(len(rows), rows.shape[1], seed=100 + step, dtype=rows.dtype)
        parameter.grad = parameter.detach() - targets + noise
        optimizer.step()
        check(records[-1], parameter.detach())
    return parameter.detach(), records
