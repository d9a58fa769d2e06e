"""phi^2, the mean squared norm of gradients, of two real ranks, against norms by hand."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.amp import GradScaler

from consensus_opt import ConsensusOptimizer, GradientNorm, consensus_control
from consensus_opt.optimizer import KEY
from tests.support.harness import run_ranks
from tests.support.problems import loss_of, mlp, squared_norm

METHOD = consensus_control("ring", GradientNorm(0.25, decay=0.0), during=(0.0, 1.0))


def amp_phi(
    loop: Callable[[nn.Module, ConsensusOptimizer, GradScaler], Any],
) -> tuple[float, float]:
    """phi^2 as it went into the round after one step of two workers, of which this is one."""
    model = mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.5)
    optimizer = ConsensusOptimizer(inner, METHOD, timeout=30)
    loop(model, optimizer, GradScaler("cpu", init_scale=1024.0))
    memory = optimizer.state_dict()[KEY]["memory"]
    return memory["phi_sum"], memory["phi_weight"]


def plain(model: nn.Module, optimizer: ConsensusOptimizer, scaler: GradScaler) -> None:
    scaler.scale(loss_of(model, 0, 0)).backward()
    scaler.step(optimizer)
    scaler.update()


def unscaled(model: nn.Module, optimizer: ConsensusOptimizer, scaler: GradScaler) -> None:
    scaler.scale(loss_of(model, 0, 0)).backward()
    scaler.unscale_(optimizer)
    scaler.step(optimizer)
    scaler.update()


def accumulated(model: nn.Module, optimizer: ConsensusOptimizer, scaler: GradScaler) -> None:
    for _ in range(2):
        scaler.scale(loss_of(model, 0, 0)).backward()
    scaler.step(optimizer)
    scaler.update()


def unscaled_and_clipped(
    model: nn.Module, optimizer: ConsensusOptimizer, scaler: GradScaler
) -> None:
    scaler.scale(loss_of(model, 0, 0)).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
    scaler.step(optimizer)
    scaler.update()


def without_a_scaler(model: nn.Module, optimizer: ConsensusOptimizer, _: GradScaler) -> None:
    loss_of(model, 0, 0).backward()
    optimizer.step()


LOOPS = {f.__name__: f for f in (plain, unscaled, accumulated, without_a_scaler)}


def amp_rank(rank: int) -> dict[str, tuple[float, float]]:
    return {name: amp_phi(loop) for name, loop in LOOPS.items()} | {
        "unscaled_and_clipped": amp_phi(unscaled_and_clipped),
        "overflow": amp_phi(overflow_then_plain),
    }


def overflow_then_plain(
    model: nn.Module, optimizer: ConsensusOptimizer, scaler: GradScaler
) -> None:
    rank = optimizer.transport.rank
    scaler.scale(loss_of(model, 0, 0) * (torch.inf if rank == 1 else 1.0)).backward()
    scaler.step(optimizer)
    scaler.update()


def test_phi_is_that_of_the_unscaled_and_clipped_gradients_without_weight_decay() -> None:
    model = mlp()
    loss_of(model, 0, 0).backward()
    by_hand = squared_norm(model)
    for found in run_ranks(2, amp_rank):
        for name in LOOPS:
            expected = 4 * by_hand if name == "accumulated" else by_hand
            assert found[name] == (pytest.approx(expected, rel=1e-5), 1.0), name
        # What counts is what the step is made of.
        assert found["unscaled_and_clipped"][0] == pytest.approx(1e-6, rel=1e-2)
        # Rank 1 overflowed: what is known is rank 0's norm.
        assert found["overflow"] == (pytest.approx(by_hand, rel=1e-5), 1.0)
