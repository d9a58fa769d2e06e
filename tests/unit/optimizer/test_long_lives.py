"""What happens to an optimizer in the course of a training: loads, freezing, restarts, company."""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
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
    consensus_control,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
    mgrawa,
    quadratic_sync,
)
from consensus_opt.methods.schedules import Constant
from consensus_opt.simulation import Simulation
from consensus_opt.topology import topology
from consensus_opt.transports import SoloTransport
from tests.support.problems import random_rows, same, stacked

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


def test_rounds_that_follow_the_rate_come_also_where_jobs_are_short() -> None:
    rounds: list[int] = []
    state: dict[str, Any] | None = None
    for _ in range(6):  # jobs of 40 steps, and a round is due every 100
        parameter = nn.Parameter(ROWS.clone())
        inner = SGD([parameter], lr=0.1)
        if state is not None:
            inner.load_state_dict(state)
        optimizer = ConsensusOptimizer(
            inner,
            quadratic_sync(1.0),
            transport=StackedTransport(N),
            telemetry=lambda record: rounds.append(record.step),
        )
        for _ in range(40):
            optimizer.step()
        state = copy.deepcopy(optimizer.state_dict())
    assert rounds == [100, 200]


def test_momentum_survives_a_warm_restart() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
    sgd = partial(SGD, lr=0.05, momentum=0.9)
    method = local_sgd(16, state="quasi_global")
    simulation = Simulation(model, 2, method, sgd, nn.functional.mse_loss)
    schedule = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(simulation.optimizer, 320)
    losses = []
    for _ in range(340):
        x = torch.randn(2, 16, 8)
        losses.append(simulation.step(x, x.sum(-1, keepdim=True).sin()).mean().item())
        schedule.step()
    assert sum(losses[320:]) < 2 * sum(losses[300:320])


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


def test_a_control_is_asked_for_the_length_of_training_after_a_load_too() -> None:
    method = consensus_control("ring")
    _, optimizer = stacked(ROWS, method, total_steps=10)
    optimizer.step()
    _, again = stacked(ROWS, method)
    again.load_state_dict(optimizer.state_dict())
    for _ in range(2):
        with pytest.raises(ValueError, match="its length is not known"):
            again.step()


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
    assert all(record.pushed for record in records)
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


def test_a_run_that_was_compressed_may_go_on_without() -> None:
    rows = random_rows(N, 600)
    _, optimizer = stacked(rows, local_sgd(1, compress="int8"))
    optimizer.step()
    parameter, again = stacked(rows, local_sgd(1))
    again.load_state_dict(optimizer.state_dict())
    sent = again.bytes_sent
    again.step()
    assert again.bytes_sent - sent == 2 * (N - 1) * 600 * 4
    torch.testing.assert_close(parameter.detach(), rows.mean(0).expand_as(rows))


@pytest.mark.parametrize("before", [local_sgd(1), gossip_sgd("ring")], ids=["all", "ring"])
def test_a_run_that_was_compressed_may_go_on_with_other_neighbours(before: Method) -> None:
    rows = random_rows(N, 600)
    _, optimizer = stacked(rows, replace(before, compress="int8"))
    optimizer.step()
    parameter, again = stacked(rows, gossip_sgd("star", compress="int8"))
    again.load_state_dict(optimizer.state_dict())
    again.step()
    expected = torch.tensor(topology("star").mixing(N).weights).float() @ rows
    torch.testing.assert_close(parameter.detach(), expected)


def test_an_outer_optimizer_does_not_go_back_to_before_a_time_with_another_method() -> None:
    state, rows = None, ROWS[:1].expand_as(ROWS)
    for number, method in enumerate([diloco(2), local_sgd(2), diloco(2)]):
        parameter, optimizer = stacked(rows + 10 * number, method)  # moved on meanwhile
        if state is not None:
            optimizer.load_state_dict(state)
        optimizer.step()
        optimizer.step()
        state = copy.deepcopy(optimizer.state_dict())
    torch.testing.assert_close(parameter.detach(), rows + 20)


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
