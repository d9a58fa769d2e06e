"""Local SGD, gossip and DPPF in plain loops. Read this first: the package computes the same.

A worker is one tensor. Nothing imports this module but the tests, for which it is an oracle.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Workers = list[Tensor]


def train(
    x: Workers,
    update: Callable[[int, Tensor], Tensor],
    run_round: Callable[[Workers], Workers],
    period: int,
    steps: int,
) -> Workers:
    """Let each worker m take steps of its own, with a round after every ``period`` of them."""
    for clock in range(1, steps + 1):
        x = [update(m, x_m) for m, x_m in enumerate(x)]
        if clock % period == 0:
            x = run_round(x)
    return x


def local_sgd(x: Workers) -> Workers:
    """Give every worker the mean of all."""
    return [torch.stack(x).mean(0) for _ in x]


def gossip(x: Workers, weights: Sequence[Sequence[float]]) -> Workers:
    """Give worker m the mean of its neighbours, weighted by row m of the mixing matrix."""
    return [torch.stack([w * x[j] for j, w in enumerate(row)]).sum(0) for row in weights]


def dppf(x: Workers, pull: float, push: float) -> Workers:
    """Pull every worker toward the mean, and push it away: it settles at ``push / pull``."""
    mean = torch.stack(x).mean(0)
    return [x_m + pull * (mean - x_m) + push * (x_m - mean) / torch.dist(x_m, mean) for x_m in x]
