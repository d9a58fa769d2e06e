"""A small regression with noisy gradients, on which low-rank gradients save bytes."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from consensus_opt.log import LOG

WIDTH = 128


def network(width: int = WIDTH) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width))


def batch(rank: int, step: int, rows: int = 64) -> tuple[Tensor, Tensor]:
    """Return inputs and noisy targets; all ranks draw from one distribution."""
    truth = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / WIDTH**0.5
    x, noise = torch.randn(
        2, rows, WIDTH, generator=torch.Generator().manual_seed(seed(rank, step))
    )
    return x, x @ truth / 2 + noise


def seed(rank: int, step: int) -> int:
    return 1 + 1000 * rank + step


def loss_of(model: nn.Module, rank: int, step: int) -> Tensor:
    x, y = batch(rank, step)
    return (model(x) - y).square().mean()


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    x, y = batch(99, 0, rows=2048)
    loss = float((model.eval()(x).float() - y).square().mean())
    model.train()
    return loss


def flat(tensors: Iterator[Tensor]) -> Tensor:
    return torch.cat([each.detach().flatten() for each in tensors])


@contextmanager
def log_lines() -> Iterator[list[str]]:
    """Collect what the package logs."""
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    LOG.addHandler(handler)
    try:
        yield lines
    finally:
        LOG.removeHandler(handler)
