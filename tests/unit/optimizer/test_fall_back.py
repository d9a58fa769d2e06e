"""Streaming goes on with identical workers where it would lose accuracy, and only there."""

import copy
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn, optim

from consensus_opt import (
    Method,
    controlled_streaming,
    dppf,
    gossip_sgd,
    local_sgd,
    quantized_gradients,
    streaming,
)
from consensus_opt.methods.parts import Parts
from consensus_opt.rounds.monitoring.data_skew import WIDTH, DataSkew
from consensus_opt.simulation import Simulation
from tests.support.noise import ADAM, SGD, Run
from tests.unit.methods.test_trust_ratio import Scaled, ratio

STREAMING = {
    "controlled": controlled_streaming(),
    "low rank": controlled_streaming(compress="low_rank", share=0.25),
    "long rounds": controlled_streaming(round_trip=3),
    "ring": controlled_streaming(topology="ring", target=2),
    "blocking": controlled_streaming(share=2, translate=False),
    "fixed": streaming(),
    "by hand": Method(overlap=True, parts=Parts(3, 1.0)),
}
BIAS = 2 * torch.randn(8, 4000, generator=torch.Generator().manual_seed(1))


def biased(weight: Tensor, _: Tensor, size: float = 1.0) -> None:
    weight.grad.add_(BIAS[: len(weight)], alpha=size)


def is_identical(run: Run) -> bool:
    values = run.values()
    return run.optimizer.method == quantized_gradients() and bool((values == values[0]).all())


@pytest.fixture(autouse=True)
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "consensus_opt")
    return caplog


@pytest.mark.parametrize("name", STREAMING)
def test_data_that_differ_end_it_with_one_line(name: str, log: Any) -> None:
    method = STREAMING[name]
    assert is_identical(Run(method, 8).train(12 * method.round_trip, biased))
    (line,) = (each for each in log.messages if "goes on with" in each)
    assert "quantized_gradients" in line
    assert line.endswith(", because the workers' data differ.")


def test_many_workers_find_it_in_fewer_steps() -> None:
    assert is_identical(Run(controlled_streaming(), 8).train(6, biased))
    assert not is_identical(Run(controlled_streaming(), 2).train(6, biased))


@pytest.mark.parametrize("workers", [2, 8])
def test_data_that_begin_to_differ_end_it_too(workers: int) -> None:
    run = Run(streaming(), workers).train(30)
    assert not is_identical(run)
    assert is_identical(run.train(15, biased))


def test_it_is_found_before_the_workers_drift_hides_it() -> None:
    """Each worker has an optimum of its own, where its gradient is only noise."""

    def toward_own_optimum(weight: Tensor, _: Tensor) -> None:
        weight.grad.add_(weight - start + BIAS[:2])

    run = Run(streaming(16), 2, partial(optim.SGD, lr=0.1))
    start = run.x[0].detach().clone()
    assert is_identical(run.train(12, toward_own_optimum))


@pytest.mark.parametrize("inner", [ADAM, SGD], ids=["Adam", "SGD"])
def test_a_mild_bias_does_not(inner: Any) -> None:
    assert not is_identical(Run(streaming(), 4, inner).train(30, partial(biased, size=0.25)))


@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("dimensions", [1, 3])
def test_noise_in_few_directions_is_never_certain(workers: int, dimensions: int) -> None:
    sketches = np.random.RandomState(0).standard_t(3, (1500, workers, WIDTH))
    sketches[..., dimensions:] *= 0.01
    found = DataSkew()
    for step in sketches:
        found.add(step)
        assert not found.is_certain


@pytest.mark.parametrize("seed", range(3))
def test_shuffled_data_of_one_output_keep_streaming(seed: int) -> None:
    torch.manual_seed(seed)
    workers = Simulation(nn.Linear(4, 1), 2, streaming(), loss=nn.functional.mse_loss)
    for x in 1 + 0.1 * torch.randn(90, 2, 4, 4):
        workers.step(x, torch.randn(2, 4, 1))
    assert workers.optimizer.method == streaming()


@pytest.mark.parametrize(("workers", "inputs"), [(2, 4), (2, 64), (8, 16)])
@pytest.mark.parametrize("bias", [0, 0.1])
def test_a_regression_with_little_noise_ends_it_only_if_the_data_differ(
    workers: int, inputs: int, bias: float
) -> None:
    """Near the optimum, the gradients deviate mostly because the workers' weights do."""
    torch.manual_seed(0)
    truth = torch.randn(inputs, 1) + bias * torch.randn(workers, inputs, 1)
    method = controlled_streaming()
    job = Simulation(nn.Linear(inputs, 1), workers, method, loss=nn.functional.mse_loss)
    for _ in range(70):
        x = torch.randn(workers, 256, inputs)
        job.step(x, x @ truth + 0.01 * torch.randn(workers, 256, 1))
    assert job.optimizer.method == (quantized_gradients() if bias else method)


@pytest.mark.parametrize(
    "method", [dppf(stream=True), gossip_sgd("ring"), local_sgd(4)], ids=lambda each: each.name
)
def test_the_methods_of_papers_run_as_named(method: Method) -> None:
    lars = partial(Scaled, scale=ratio, trust_coefficient=0.001)
    assert Run(method, 8, lars).train(16, biased).optimizer.method == method


@pytest.mark.parametrize("name", STREAMING)
@pytest.mark.parametrize("setting", ["trust_coefficient", "eta"])
def test_lars_ends_it_and_never_gets_a_higher_rate(name: str, setting: str, log: Any) -> None:
    run = Run(STREAMING[name], 4, partial(Scaled, scale=ratio, **{setting: 0.001}))
    rates: list[float] = []
    run.optimizer.inner.register_step_pre_hook(lambda o, *_: rates.append(o.param_groups[0]["lr"]))
    run.train(1)
    run.optimizer.param_groups[0]["lr"] = 0.1
    assert is_identical(run.train(7))
    assert rates == [0.5] + 7 * [0.1]
    assert log.text.count("because the optimizer scales its updates by a trust ratio") == 1


class WithoutRate(optim.Optimizer):
    """Chooses the length of its steps itself, as Adafactor does with ``relative_step``."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": None})

    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.data.sub_(p.grad.sign(), alpha=0.01)


def test_an_optimizer_without_a_learning_rate_ends_it(log: Any) -> None:
    assert is_identical(Run(controlled_streaming(), 4, WithoutRate).train(3))
    assert "because the optimizer has no learning rate" in log.text


@pytest.mark.parametrize(
    ("workers", "tolerance", "ends"), [(64, 1, True), (64, 0.7, False), (32, 1, False)]
)
def test_many_workers_end_it_unless_the_tolerance_is_lower(
    workers: int, tolerance: float, ends: bool
) -> None:
    run = Run(controlled_streaming(tolerance=tolerance), workers, sizes=(256,))
    assert is_identical(run.train(3)) == ends


def test_a_distance_that_the_default_limit_cannot_hold_ends_it(log: Any) -> None:
    run = Run(controlled_streaming(topology="ring"), 32, SGD, sizes=(256,))
    assert is_identical(run.train(80))
    assert "because control cannot hold the consensus distance" in log.text


def test_adam_goes_on_with_second_moments_of_the_mean_gradients_size() -> None:
    """A worker's gradient has a square of 5, and the mean of eight one of 5 / 8."""
    run = Run(controlled_streaming(translate=False), 8).train(6, biased)
    state = run.optimizer.state[run.x[0]]
    assert state["exp_avg_sq"].mean() / (1 - 0.999**6) == pytest.approx(5 / 8, rel=0.25)


def test_moments_from_before_the_local_steps_keep_their_size() -> None:
    run = Run(quantized_gradients(), 8).train(20)
    before = run.optimizer.state[run.x[0]]["exp_avg_sq"].clone()
    run.optimizer.set_method(controlled_streaming())
    assert is_identical(run.train(6, biased))
    assert (run.optimizer.state[run.x[0]]["exp_avg_sq"] > before).float().mean() > 0.99


def test_a_resumed_job_keeps_the_change() -> None:
    run = Run(controlled_streaming(), 8).train(14, biased)
    resumed = Run(controlled_streaming(), 8)
    resumed.x.load_state_dict(run.x.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))
    assert is_identical(resumed)
    assert torch.equal(resumed.train(3).values(), run.train(3).values())


def test_set_method_gives_streaming_a_new_chance() -> None:
    run = Run(streaming(), 8).train(14, biased)
    run.optimizer.set_method(streaming())
    assert not is_identical(run.train(14))


@pytest.mark.parametrize("finder", [0, 1])
def test_optimizers_side_by_side_change_in_one_step(finder: int, log: Any) -> None:
    runs = Run(controlled_streaming(), 8), Run(streaming(), 8)
    changes: list[Callable[..., None]] = [lambda *_: None] * 2
    changes[finder] = biased
    for _ in range(14):
        for run, change in zip(runs, changes, strict=True):
            run.train(1, change)
        assert is_identical(runs[0]) == is_identical(runs[1])
    assert is_identical(runs[0])
    assert log.text.count("because") == 1
    assert not is_identical(Run(streaming(), 8).train(4))
