"""What workers are pulled to beside their mean, outer steps, and control variates: by formulas."""

import copy
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW

from consensus_opt import (
    AllReduce,
    ConsensusOptimizer,
    FlatMean,
    Force,
    Gossip,
    Leader,
    Method,
    MovingCentre,
    Outer,
    QuadraticSync,
    StackedTransport,
    diloco,
    dppf,
    easgd,
    gossip_sgd,
    local_sgd,
    lsgd,
    mgrawa,
    slowmo,
)
from consensus_opt.methods.schedules import Constant
from consensus_opt.methods.timing import Every
from consensus_opt.topology import topology
from tests.support.problems import random_rows, same, stacked

N, WIDTH, PULL, PUSH = 4, 33, 0.2, 0.3
ROWS = random_rows(N, WIDTH, dtype=torch.float64)
LOSSES = torch.tensor([3.0, 0.5, 2.0, 1.0])
SCALES = torch.tensor([1.0, 2.0, 4.0, 0.5], dtype=torch.float64)
INVERSE = (1 / SCALES) / (1 / SCALES).sum()


def unit(rows: Tensor, origin: Tensor) -> Tensor:
    return nn.functional.normalize(rows - origin, dim=1)


@pytest.mark.parametrize("push", [0.0, PUSH])
@pytest.mark.parametrize(
    ("average", "target"),
    [(Leader(), ROWS[1]), (FlatMean(), INVERSE @ ROWS), (MovingCentre(0.4), ROWS.mean(0))],
    ids=lambda value: type(value).__name__,
)
def test_workers_are_pulled_to_x_c_and_then_pushed_from_their_mean_or_the_leader(
    average: Any, target: Tensor, push: float
) -> None:
    force = Force(Constant(PULL), Constant(push))
    parameter, optimizer = stacked(ROWS, Method(Every(2), average, force))
    if isinstance(average, MovingCentre):  # it starts where the workers do
        target = ROWS
    for losses in (LOSSES + 1, LOSSES):
        parameter.grad = SCALES.unsqueeze(1) * torch.ones_like(parameter)
        optimizer.report_loss(losses)
        optimizer.step()
    pulled = ROWS + PULL * (target - ROWS)
    expected = pulled + push * unit(pulled, target if average == Leader() else pulled.mean(0))
    torch.testing.assert_close(parameter.detach(), expected, rtol=0, atol=1e-12)


def test_the_centre_of_easgd_follows_the_mean() -> None:
    parameter, optimizer = stacked(ROWS, easgd(period=1, pull=PULL, rate=0.4), lr=0.1)
    x, centre = ROWS.numpy(), ROWS.numpy()
    for _ in range(5):
        parameter.grad = torch.ones_like(parameter) * parameter.detach()
        optimizer.step()
        x = 0.9 * x
        x, centre = x + PULL * (centre - x), centre + 0.4 * (x.mean(0) - centre)
    np.testing.assert_allclose(parameter.detach().numpy(), x, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("period", [1, 2])
@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"delay": 1}], ids=str)
def test_without_gradients_a_leader_stays_and_the_others_settle_around_it(
    options: Any, period: int
) -> None:
    method = dppf(period, alpha=PULL, lam=Constant(PUSH), average=Leader(), **options)
    parameter, optimizer = stacked(ROWS, method)
    for _ in range(200):
        optimizer.report_loss(LOSSES)
        optimizer.step()
    expected = ROWS[1] + PUSH / PULL * unit(ROWS, ROWS[1])
    torch.testing.assert_close(parameter.detach(), expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("options", [{}, {"overlap": True}], ids=str)
@pytest.mark.parametrize("compress", ["fp16", "int8"])
def test_compression_does_not_move_a_leader_that_pushes(compress: str, options: Any) -> None:
    method = dppf(2, alpha=PULL, lam=Constant(PUSH), average=Leader(), compress=compress, **options)
    records = []
    parameter, optimizer = stacked(ROWS.float(), method, telemetry=records.append)
    for _ in range(100):
        optimizer.report_loss(LOSSES)
        optimizer.step()
    assert same(parameter.detach()[1], ROWS[1].float())
    radii = (parameter - ROWS[1]).norm(dim=1).tolist()
    assert radii == pytest.approx([PUSH / PULL * (m != 1) for m in range(N)], abs=0.01)
    assert {record.pushed for record in records} == {True}


def test_a_push_from_the_leader_sends_one_model_and_records_the_consensus_distance() -> None:
    def first_round(method: Method) -> dict[str, float]:
        _, optimizer = stacked(ROWS, method)
        optimizer.step(lambda: LOSSES)
        return optimizer.summary()

    found = first_round(method := dppf(1, alpha=PULL, lam=Constant(PUSH), average=Leader()))
    assert found["bytes_sent"] == first_round(replace(method, average=AllReduce()))["bytes_sent"]
    distance = (ROWS - ROWS.mean(0)).square().sum(1).mean().sqrt().item()
    assert found["distance"] == pytest.approx(distance)


def test_lsgd_without_a_loss_says_how_to_report_one() -> None:
    _, optimizer = stacked(ROWS, lsgd(period=1))
    with pytest.raises(ValueError, match=r"needs the training loss.*report_loss\(loss\).*closure"):
        optimizer.step()


def test_a_worker_without_a_number_for_its_loss_does_not_lead() -> None:
    parameter, optimizer = stacked(ROWS, lsgd(period=1, pull=1.0))
    with torch.no_grad():
        parameter[0] = torch.nan
    optimizer.step(lambda: torch.tensor([torch.nan, 5.0, 4.0, torch.inf]))
    assert same(parameter.detach(), ROWS[2].expand_as(ROWS))


def gradients(step: int) -> Tensor:
    return random_rows(N, WIDTH, seed=step, dtype=torch.float64)


@pytest.mark.parametrize("name", [None, "ring"])
def test_diloco_steps_along_the_way_of_a_round(name: str | None) -> None:
    outer = partial(SGD, lr=0.7, momentum=0.9, nesterov=True)
    method = diloco(2, outer, name)
    parameter, optimizer = stacked(ROWS, method, lr=0.1)
    start = ROWS.clone().requires_grad_()
    by_hand, x = outer([start]), ROWS.clone()
    mixing = np.full((N, N), 1 / N) if name is None else topology(name).mixing(N, 0).weights
    for step in range(8):
        parameter.grad = gradients(step)
        optimizer.step()
        x -= 0.1 * gradients(step)
        if step % 2:
            start.grad = start.detach() - torch.tensor(mixing) @ x
            by_hand.step()
            x = start.detach().clone()
    torch.testing.assert_close(parameter.detach(), x, rtol=0, atol=1e-12)


def test_slowmo_has_the_momentum_of_its_paper() -> None:
    parameter, optimizer = stacked(ROWS, slowmo(2, momentum=0.5, lr=0.8), lr=0.1)
    x, before, slow = ROWS.clone(), ROWS.clone(), torch.zeros_like(ROWS)
    for step in range(8):
        lr = 0.1 / (1 + step // 2)
        optimizer.param_groups[0]["lr"] = lr
        parameter.grad = gradients(step)
        optimizer.step()
        x -= lr * gradients(step)
        if step % 2:
            slow = 0.5 * slow + (before - x.mean(0)) / lr
            x = before = before - 0.8 * lr * slow
            x = x.clone()
    torch.testing.assert_close(parameter.detach(), x, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "method",
    [diloco(3), slowmo(3), easgd(3), mgrawa(3), lsgd(3), local_sgd(3, state="control_variates")],
    ids=["diloco", "slowmo", "easgd", "mgrawa", "lsgd", "control_variates"],
)
def test_what_a_method_remembers_is_in_its_checkpoint(method: Method) -> None:
    def go_on(pair: tuple[Any, Any], steps: range) -> Tensor:
        for step in steps:
            pair[0].grad = gradients(step)
            pair[1].report_loss(LOSSES.roll(step))
            pair[1].step()
        return pair[0].detach().clone()

    whole = stacked(ROWS, method, lr=0.1)
    middle = go_on(whole, range(7))
    saved = copy.deepcopy(whole[1].state_dict())
    expected = go_on(whole, range(7, 13))
    other = stacked(middle, method, lr=0.1)
    other[1].load_state_dict(saved)
    assert same(go_on(other, range(7, 13)), expected)


Make = Callable[[list[Tensor]], torch.optim.Optimizer]


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        lambda state: local_sgd(8, state=state),
        lambda state: gossip_sgd("ring", 8, exchanges=3, state=state),
        lambda state: dppf(8, alpha=0.5, lam=0.0, state=state),
    ],
    ids=["local_sgd", "gossip", "dppf"],
)
def test_control_variates_take_workers_with_unlike_data_to_the_optimum_of_all(
    method: Callable[[str], Method],
) -> None:
    """Quadratic losses with other curvatures and minima on each worker."""
    curvatures = 0.5 + random_rows(N, WIDTH, 5, torch.float64).abs()
    minima = random_rows(N, WIDTH, 6, torch.float64)
    optimum = (curvatures * minima).sum(0) / curvatures.sum(0)

    def error(state: str) -> float:
        parameter, optimizer = stacked(ROWS, method(state), lr=0.05)
        for _ in range(800):
            parameter.grad = curvatures * (parameter.detach() - minima)
            optimizer.step()
        return (parameter.detach().mean(0) - optimum).norm().item()

    assert error("control_variates") < 1e-6
    assert error("local") > 0.01


@pytest.mark.parametrize("absent", ["all", "one"])
def test_control_variates_allow_layers_without_gradients(absent: str) -> None:
    """From the middle of a period on, all workers freeze the layer, or one does not use it."""
    minima = torch.tensor([[0.0], [2.0]], dtype=torch.float64)
    transport = StackedTransport(2)
    layer = nn.Parameter(torch.full((2, 1), 5.0, dtype=torch.float64))
    method = local_sgd(4, state="control_variates")
    optimizer = ConsensusOptimizer(SGD([layer], lr=0.1), method, transport=transport)
    for step in range(400):
        away = 10 <= step < 40
        layer.requires_grad_(not (away and absent == "all"))
        layer.grad = layer.detach() - minima if layer.requires_grad else None
        if away and absent == "one":
            layer.grad[0] = 0.0
        optimizer.step()
    torch.testing.assert_close(layer.detach(), torch.ones_like(layer), atol=1e-4, rtol=0)


def test_the_parts_combine() -> None:
    """QSR's timing with DPPF's force, Adam inside and an outer step, over a graph."""
    method = replace(dppf(), timing=QuadraticSync(0.1, 2), average=Gossip(topology("ring")))
    method = replace(method, outer=Outer(partial(AdamW, lr=0.01)), state="average")
    parameter, optimizer = stacked(ROWS, method, lr=0.1, total_steps=12)
    for step in range(12):
        parameter.grad = gradients(step)
        optimizer.step()
    assert optimizer.rounds > 2
    assert parameter.isfinite().all()


REMEMBERING = [diloco(2), slowmo(2), easgd(2)]


@pytest.mark.parametrize("method", REMEMBERING, ids=["diloco", "slowmo", "easgd"])
def test_a_model_may_be_loaded_until_the_first_step(method: Method) -> None:
    parameter, optimizer = stacked(ROWS, method)
    with torch.no_grad():
        parameter.fill_(10.0)
    for _ in range(8):
        optimizer.step()
    torch.testing.assert_close(parameter.detach(), torch.full_like(ROWS, 10.0))


@pytest.mark.parametrize("resumed", [False, True])
@pytest.mark.parametrize("method", REMEMBERING, ids=["diloco", "slowmo", "easgd"])
def test_a_layer_has_a_memory_of_its_own(method: Method, resumed: bool) -> None:
    """Layers of one shape are trained in turn, and a third one all the time."""

    def wrap(layers: list[Tensor]) -> ConsensusOptimizer:
        inner = SGD(layers, lr=0.1)
        return ConsensusOptimizer(inner, method, transport=StackedTransport(N), broadcast=False)

    def run(alternating: bool) -> tuple[Tensor, ...]:
        always, *others = [nn.Parameter(torch.full((N, 3), float(x))) for x in (0, 1, 100)]
        optimizer = wrap([*others, always])
        for step in range(12):
            if resumed and step % 4 == 0:
                state, optimizer = optimizer.state_dict(), wrap([*others, always])
                optimizer.load_state_dict(state)
            for number, other in enumerate(others):
                other.requires_grad_(alternating and step // 4 % 2 == number)
            always.grad = torch.ones_like(always)
            optimizer.step()
        return tuple(p.detach() for p in (always, *others))

    always, first, second = run(alternating=True)
    assert same(always, run(alternating=False)[0])
    assert same(first, torch.ones(N, 3))
    torch.testing.assert_close(second, torch.full((N, 3), 100.0))


def test_an_outer_optimizer_goes_on_after_a_round_that_landed_in_inference_mode() -> None:
    def run(mode: Callable[[], Any]) -> Tensor:
        parameter, optimizer = stacked(ROWS, diloco(4, delay=2))
        for step in range(12):
            parameter.grad = gradients(step)
            optimizer.step()
            if step == 4:
                with mode(), optimizer.averaged():
                    pass
        return parameter.detach()

    assert same(run(torch.inference_mode), run(torch.no_grad))


def test_a_learning_rate_that_has_come_to_0_does_not_undo_a_period_of_slowmo() -> None:
    def run(method: Method) -> Tensor:
        parameter, optimizer = stacked(ROWS, method, lr=0.1)
        for step in range(8):
            optimizer.param_groups[0]["lr"] = 0.0 if step == 7 else 0.1
            parameter.grad = gradients(step)
            optimizer.step()
        return parameter.detach()

    torch.testing.assert_close(run(slowmo(4, momentum=0.0)), run(local_sgd(4)))


def test_another_outer_optimizer_starts_anew() -> None:
    def run(method: Method, state: dict[str, Any] | None = None) -> dict[str, Any]:
        parameter, optimizer = stacked(ROWS, method, lr=0.1)
        if state is not None:
            optimizer.load_state_dict(copy.deepcopy(state))
        for step in range(4):
            parameter.grad = gradients(step)
            optimizer.step()
        return optimizer.state_dict()

    state = run(slowmo(2))
    outer = run(diloco(2), state)["consensus"]["history"]["outer"]
    assert outer["group"]["momentum"] == 0.9
    run(diloco(2, outer=partial(AdamW, lr=0.1)), state)


def test_an_optimizer_that_was_loaded_before_it_was_wrapped_lacks_the_outer_one() -> None:
    _, optimizer = stacked(ROWS, diloco(2))
    inner = SGD([nn.Parameter(ROWS.clone())])
    inner.load_state_dict(optimizer.state_dict())
    with pytest.warns(UserWarning, match=r"outer optimizer.*after ConsensusOptimizer\(\.\.\.\)"):
        ConsensusOptimizer(inner, diloco(2), transport=StackedTransport(N))


def test_control_variates_are_the_same_in_join_and_begin_anew_with_other_workers() -> None:
    def run(block: Callable[[ConsensusOptimizer], Any]) -> tuple[Tensor, ConsensusOptimizer]:
        parameter, optimizer = stacked(ROWS, local_sgd(4, state="control_variates"), lr=0.1)
        for epoch in range(4):
            with block(optimizer):
                for step in range(6):
                    parameter.grad = gradients(6 * epoch + step)
                    optimizer.step()
        return parameter.detach().clone(), optimizer

    expected, optimizer = run(lambda optimizer: nullcontext())
    assert same(run(lambda optimizer: optimizer.join())[0], expected)
    state = copy.deepcopy(optimizer.state_dict())
    assert "control_variate" in next(iter(optimizer.state.values()))
    state["consensus"]["workers"] = N + 1
    optimizer.load_state_dict(state)
    assert "control_variate" not in next(iter(optimizer.state.values()))


def test_control_variates_are_of_gradients_as_they_were_before_the_step() -> None:
    """With ``foreach``, the default on a GPU, SGD adds Nesterov momentum to them in place."""

    def run(foreach: bool) -> Tensor:
        parameter = nn.Parameter(ROWS.clone())
        inner = SGD([parameter], lr=0.1, momentum=0.9, nesterov=True, foreach=foreach)
        method = local_sgd(3, state="control_variates")
        optimizer = ConsensusOptimizer(inner, method, transport=StackedTransport(N))
        for step in range(8):
            parameter.grad = gradients(step)
            optimizer.step()
        return parameter.detach()

    torch.testing.assert_close(run(foreach=True), run(foreach=False))


def test_what_does_not_fit_together_is_refused() -> None:
    with pytest.raises(ValueError, match=r"both what workers are pulled to; leave one"):
        dppf(average=Leader(), topology="ring")
    _, optimizer = stacked(ROWS, lsgd(2))
    with pytest.raises(ValueError, match=r"shape \(4, 2\).*report_loss\(loss\.mean\(\)\)"):
        optimizer.report_loss(torch.zeros(4, 2))
    with pytest.raises(TypeError, match=r"int64.*softmax\(-1\)\)\.argmax"):
        optimizer.ensemble(torch.zeros(N, 2, dtype=torch.int64))


def test_a_round_that_precedes_the_first_closure_needs_no_loss() -> None:
    parameter, optimizer = stacked(ROWS, lsgd(1, overlap=True))
    for _ in range(3):
        optimizer.step(lambda: LOSSES)
    leader = parameter.detach()[LOSSES.argmin()].clone()
    for _ in range(200):
        optimizer.step(lambda: LOSSES)
    torch.testing.assert_close(parameter.detach(), leader.expand_as(parameter))
