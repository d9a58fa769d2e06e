"""phi^2, the mean squared norm of the gradients that workers step with, against norms by hand."""

import copy
import io
import pickle
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, GradientNorm, StackedTransport, consensus_control
from consensus_opt.optimizer import KEY
from consensus_opt.rounds.statistics import squared_gradients, with_step
from tests.support.problems import embedding, loss_of, mlp, same, squared_norm

METHOD = consensus_control("ring", GradientNorm(0.25, decay=0.0), during=(0.0, 1.0))


def measured(model: nn.Module) -> float:
    found = squared_gradients(list(model.parameters()))
    assert found is not None
    return found.item()


# ------------------------------------------------------------------ the norm


def test_sparse_gradients_are_summed_where_they_meet() -> None:
    model = embedding()
    loss_of(model, 0, 0).backward()
    gradient = next(model.parameters()).grad
    assert gradient is not None
    assert gradient.is_sparse
    assert measured(model) == pytest.approx(squared_norm(model))


@pytest.mark.parametrize(
    "dtype", [torch.float64, torch.bfloat16, torch.float16, torch.complex64], ids=str
)
def test_every_dtype_is_measured_in_at_least_fp32(dtype: torch.dtype) -> None:
    module = nn.ParameterList([torch.ones(1000, dtype=dtype), torch.ones(())])
    (300 * module[0]).abs().sum().float().backward()
    module[1].pow(2).backward()
    # 1000 * 300^2 is beyond fp16, and not lost in bf16.
    assert measured(module) == pytest.approx(1000 * 300.0**2 + 4, rel=1e-6)


def test_a_parameter_without_gradient_counts_as_zero() -> None:
    model = nn.ModuleList([mlp(0), mlp(1)])
    loss_of(model[0], 0, 0).backward()
    assert measured(model) == pytest.approx(squared_norm(model[0]))
    assert squared_gradients(list(mlp().parameters())) is None


def test_stacked_workers_are_measured_each_for_itself() -> None:
    rows = nn.Parameter(torch.zeros(3, 5))
    wide = nn.Parameter(torch.zeros(3, 2, 2))
    scale = torch.tensor([1.0, 2.0, 3.0])
    (rows.sum(1) @ scale + wide.sum((1, 2)) @ scale).backward()
    found = squared_gradients([rows, wide], stacked=True)
    torch.testing.assert_close(found, 9 * scale.double() ** 2)


@pytest.mark.parametrize("bad", [torch.inf, torch.nan])
def test_steps_are_summed_and_one_that_overflowed_is_not_counted(bad: float) -> None:
    model, sums, by_hand = mlp(), torch.zeros(2, dtype=torch.float64), 0.0
    for step, factor in enumerate((1.0, bad, 1.0)):
        model.zero_grad()
        (factor * loss_of(model, 0, step)).backward()
        by_hand += squared_norm(model) if factor == 1.0 else 0.0
        found = squared_gradients(list(model.parameters()))
        assert found is not None
        sums = with_step(sums, found)
    assert sums.tolist() == [pytest.approx(by_hand), 2]


# ------------------------------------------------------------------ through the optimizer


def stacked_optimizer(model: nn.Module) -> ConsensusOptimizer:
    return ConsensusOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), METHOD, transport=StackedTransport(2)
    )


def stacked_model() -> nn.ParameterList:
    return nn.ParameterList([torch.ones(2, 3), torch.ones(2, 4)])


def train(model: nn.ParameterList, optimizer: ConsensusOptimizer, steps: int) -> list[Tensor]:
    for _ in range(steps):
        optimizer.zero_grad()
        sum((p.pow(4).sum() for p in model), torch.zeros(())).backward()
        optimizer.step()
    return [p.detach().clone() for p in model]


def copies(how: str, pair: tuple[nn.Module, ConsensusOptimizer]) -> Any:
    if how == "deepcopy":
        return copy.deepcopy(pair)
    if how == "pickle":
        return pickle.loads(pickle.dumps(pair))
    stream = io.BytesIO()
    torch.save(pair, stream)
    stream.seek(0)
    return torch.load(stream, weights_only=False)


@pytest.mark.parametrize("how", ["deepcopy", "pickle", "save"])
def test_copies_go_on_as_the_original_does(how: str) -> None:
    model = stacked_model()
    optimizer = stacked_optimizer(model)
    train(model, optimizer, 2)
    twin_model, twin = copies(how, (model, optimizer))
    twin.connect(StackedTransport(2))
    for ours, theirs in zip(train(model, optimizer, 3), train(twin_model, twin, 3), strict=True):
        assert torch.equal(ours, theirs)
    assert same(twin.state_dict()[KEY], optimizer.state_dict()[KEY])


def test_a_parameter_that_is_frozen_and_thawed_counts_while_it_is_trained() -> None:
    model = stacked_model()
    optimizer = stacked_optimizer(model)
    for frozen in (False, True, False, False):
        first, second = (parameter.detach().clone() for parameter in model)
        model[0].requires_grad_(not frozen)
        train(model, optimizer, 1)
        parts = [second] if frozen else [first, second]
        by_hand = sum(float((4 * p**3).square().sum()) for p in parts) / 2
        memory = optimizer.state_dict()[KEY]["memory"]
        assert memory["phi_sum"] == pytest.approx(by_hand)
