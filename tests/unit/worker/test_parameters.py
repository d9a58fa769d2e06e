"""Parameters in rounds: frozen, added, in half precision, non-contiguous, set by a closure."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    RoundRecord,
    StackedTransport,
    dppf,
    gossip_sgd,
    local_sgd,
    mgrawa,
)
from consensus_opt.methods.schedules import Constant
from consensus_opt.topology import topology
from tests.support.problems import random_rows, same

N = 4
ROWS = random_rows(N, 6)


def wrap(parameters: Any, method: Method, lr: float = 0.1, **options: Any) -> ConsensusOptimizer:
    inner = SGD(parameters, lr=lr, momentum=options.pop("momentum", 0.0))
    return ConsensusOptimizer(inner, method, transport=StackedTransport(N), **options)


@pytest.mark.parametrize("compress", ["int8", "bf16"])
def test_layers_that_take_turns_do_not_compress_by_each_others_values(compress: str) -> None:
    layers = [nn.Parameter(random_rows(1, 600, seed).repeat(N, 1)) for seed in range(3)]
    before = [layer.detach().clone() for layer in layers]
    optimizer = wrap(layers, local_sgd(2, compress=compress), lr=0.0)
    for step in range(24):
        for number, layer in enumerate(layers):
            layer.requires_grad_(number == step // 2 % 3)
        optimizer.step()
    assert all(torch.allclose(p, b, atol=1e-6) for p, b in zip(layers, before, strict=True))


def test_a_layer_that_is_frozen_with_a_gradient_moves_once_more_and_is_averaged() -> None:
    parameter, other = nn.Parameter(ROWS.clone()), nn.Parameter(ROWS.clone())
    optimizer = wrap([parameter, other], local_sgd(2))
    for step in range(4):
        parameter.grad = other.grad = ROWS
        parameter.requires_grad_(step < 2)
        optimizer.step()
    assert all(same(p[0], p[m]) for p in (parameter, other) for m in range(N))


def test_a_new_layer_starts_from_the_values_of_rank_0() -> None:
    def added(broadcast: bool) -> Tensor:
        parameter, new = nn.Parameter(ROWS.clone()), nn.Parameter(ROWS.clone())
        optimizer = wrap([parameter], gossip_sgd("ring"), broadcast=broadcast)
        optimizer.add_param_group({"params": [new]})
        optimizer.step()
        return new.detach()

    torch.testing.assert_close(added(broadcast=True), ROWS[:1].expand_as(ROWS))
    mixed = torch.from_numpy(topology("ring").mixing(N, 0).weights).float() @ ROWS
    torch.testing.assert_close(added(broadcast=False), mixed)


def test_a_small_layer_in_half_precision_does_not_end_the_push() -> None:
    large = nn.Parameter(1 + 0.01 * random_rows(2, 10_000))
    small = nn.Parameter(torch.zeros(2, 4, dtype=torch.bfloat16))
    method, records = dppf(1, alpha=Constant(0.2), lam=Constant(0.2)), list[RoundRecord]()
    optimizer = ConsensusOptimizer(
        SGD([large, small], lr=0.1),
        method,
        transport=StackedTransport(2),
        broadcast=False,
        telemetry=records.append,
    )
    for _ in range(40):
        optimizer.step()
    assert [record.pushed for record in records] == [True] * 40
    assert float((large[0] - large[1]).detach().norm()) / 2 == pytest.approx(1.0, rel=0.1)


def test_a_layer_with_gaps_in_memory_keeps_steps_that_are_taken_while_a_round_travels() -> None:
    layers = [nn.Parameter(torch.zeros(N, 4, 6)[..., :width]) for width in (6, 3)]
    optimizer = wrap(layers, local_sgd(4, delay=4))
    for _ in range(9):
        for layer in layers:
            layer.grad = -torch.ones_like(layer)
        optimizer.step()
    for layer in layers:
        torch.testing.assert_close(layer.detach(), torch.full_like(layer, 0.9))


def test_gradients_are_those_of_this_step_where_a_closure_makes_them() -> None:
    parameter = nn.Parameter(ROWS.clone())
    optimizer = wrap([parameter], mgrawa(1, pull=1.0), broadcast=False)
    parameter.grad = torch.ones_like(ROWS)  # of the step before
    scales = torch.tensor([1.0, 2.0, 4.0, 8.0]).unsqueeze(1)

    def closure() -> float:
        parameter.grad = scales * torch.ones_like(ROWS)
        return 0.0

    optimizer.step(closure)
    weights = (1 / scales) / (1 / scales).sum()
    expected = (weights * (ROWS - 0.1 * scales)).sum(0)
    torch.testing.assert_close(parameter.detach(), expected.expand_as(ROWS))
