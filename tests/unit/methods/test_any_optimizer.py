"""The default control: it measures the optimizer, and divides the bits."""

from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, optim

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    controlled_streaming,
    local_sgd,
    streaming,
)
from consensus_opt.compression.parameters import signs
from tests.support.noise import ADAM, SGD, Run


class Signs(optim.SGD):
    """Normalizes, and has the settings of SGD."""

    def step(self, closure: Any = None) -> Any:
        if closure:
            closure()
        for p in self.param_groups[0]["params"]:
            p.grad.sign_()
        return super().step()


def sgd_with_eps(parameters: Any, lr: float) -> optim.SGD:
    return optim.SGD([{"params": parameters, "eps": 1e-8}], lr, 0.9, weight_decay=0.1)


@pytest.mark.parametrize(
    ("inner", "normalizes"),
    [
        (type("Own", (optim.AdamW,), {}), True),
        (optim.RMSprop, True),
        (Signs, True),
        (sgd_with_eps, False),
    ],
)
def test_an_optimizer_is_judged_by_what_it_does(inner: Any, normalizes: bool) -> None:
    run = Run(controlled_streaming(), 4, partial(inner, lr=0.01)).train(3)
    assert run.optimizer.workers.state.normalizes is normalizes  # it is None unless it was measured


def test_the_gradients_of_a_closure_are_measured() -> None:
    run = Run(controlled_streaming(), 4, partial(Signs, lr=0.01))
    run.optimizer.step(lambda: [setattr(p, "grad", torch.randn_like(p)) for p in run.x] and None)
    assert run.optimizer.workers.state.normalizes is True


@pytest.mark.parametrize(("is_noise", "gain"), [(True, 2.0), (False, 1.0)])
def test_the_rate_rises_by_what_the_mean_falls_short(is_noise: bool, gain: float) -> None:
    def agree(*x: Tensor) -> None:
        for p in () if is_noise else x:
            p.grad[:] = p.grad[0] + 1e-3 * p.grad

    run = Run(controlled_streaming(), 4, partial(Signs, lr=1e-4)).train(30, agree)
    rates: list[float] = []
    run.optimizer.inner.register_step_pre_hook(lambda o, *_: rates.append(o.param_groups[0]["lr"]))
    run.train(1, agree)
    assert rates[0] == pytest.approx(gain * 1e-4, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4])
def test_blocking_steps_of_sgd_move_the_mean_as_far_as_local_ones(n: int) -> None:
    methods = controlled_streaming(tolerance=0.3), local_sgd(99)
    ours, whole = runs = [Run(each, n, SGD) for each in methods]
    start = whole.values().mean(0)
    way = [each.train(60).values().mean(0) - start for each in runs]
    assert {(each.is_awaited, each.exchanges) for each in ours.records[1:]} == {(True, 1)}
    assert (way[0] - way[1]).norm() < 0.15 * way[1].norm()


def test_with_sgd_the_mean_does_not_lag_in_a_tensor_of_small_updates() -> None:
    """A classifier has small updates, and an update that arrives late can make its loss spike."""

    def scale(first: Tensor, _: Tensor) -> None:
        first.grad.mul_(30)

    methods = controlled_streaming(), local_sgd(99)
    ours, whole = runs = [Run(each, 2, SGD, (4096, 28672)) for each in methods]
    start = whole.x[1].detach().mean(0)
    way = [each.train(8, scale).x[1].detach().mean(0) - start for each in runs]
    assert {(each.is_awaited, each.exchanges) for each in ours.records[1:]} == {(True, 1)}
    assert (way[0] - way[1]).norm() < 1e-3 * way[1].norm()


def settings_in_the_next_update(run: Run) -> dict[str, Any]:
    seen: dict[str, Any] = {}
    run.optimizer.inner.register_step_pre_hook(lambda o, *_: seen.update(o.param_groups[0]))
    run.train(1)
    return seen


@pytest.mark.parametrize(("given", "taken"), [(0.01, 0.005), (0.001, 0.001)])
def test_weight_decay_without_a_flag_is_rescaled_if_it_is_large(given: float, taken: float) -> None:
    run = Run(controlled_streaming(), 4, partial(Signs, lr=0.01, weight_decay=given)).train(8)
    assert settings_in_the_next_update(run)["weight_decay"] == pytest.approx(taken, rel=0.1)


@pytest.mark.parametrize(("given", "taken"), [(0.9**4, 0.9), (0.99, 0.995), (0.999, 0.999)])
def test_a_beta2_that_is_a_tensor_is_rescaled_as_a_number_is(given: float, taken: float) -> None:
    inner = partial(ADAM, betas=(torch.tensor(0.9), torch.tensor(given)))
    _, beta2 = settings_in_the_next_update(Run(controlled_streaming(), 4, inner))["betas"]
    torch.testing.assert_close(beta2, torch.tensor(taken))


def test_rmsprops_alpha_rises_with_the_steps_taken_and_also_across_a_resume() -> None:
    inner = partial(optim.RMSprop, lr=0.01, alpha=0.9**4)
    run, resumed = (Run(controlled_streaming(), 4, inner) for _ in range(2))
    taken = [settings_in_the_next_update(run)["alpha"] for _ in range(4)]
    assert taken == pytest.approx([0.9**4, 0.9**4, 2 / 3, 3 / 4])
    resumed.optimizer.load_state_dict(run.optimizer.state_dict())
    assert settings_in_the_next_update(resumed)["alpha"] == pytest.approx(4 / 5)
    assert settings_in_the_next_update(resumed.train(10))["alpha"] == pytest.approx(0.9)
    assert resumed.optimizer.param_groups[0]["alpha"] == 0.9**4


@pytest.mark.parametrize(
    ("method", "alpha"),
    [
        (controlled_streaming(target=2.2), 0.5**0.25),
        (controlled_streaming(share=0.25), 0.5**0.25),
        (streaming(), 0.5**0.25),
        (controlled_streaming(translate=False), 0.5),
    ],
)
def test_every_streamed_method_rescales_rmsprop(method: Method, alpha: float) -> None:
    run = Run(method, 4, partial(optim.RMSprop, lr=0.01, alpha=0.5))
    assert settings_in_the_next_update(run.train(8))["alpha"] == pytest.approx(alpha)


@pytest.mark.parametrize("options", [{"target": 2.2}, {"share": 0.25}])
def test_workers_that_agree_have_no_shortfall(options: dict[str, Any]) -> None:
    """With the same gradients on all workers, the mean takes DDP's step."""
    x = torch.nn.Parameter(torch.ones(4, 300))
    inner = optim.AdamW([x], lr=0.01, weight_decay=0.1)
    method = controlled_streaming(**options)
    optimizer = ConsensusOptimizer(inner, method, transport=StackedTransport(4))
    seen: dict[str, Any] = {}
    inner.register_step_pre_hook(lambda o, *_: seen.update(o.param_groups[0]))
    for step in range(8):
        inner.param_groups[0]["lr"] = 0.01 * 0.5**step
        x.grad = torch.linspace(-1, 1, 300).repeat(4, 1)
        optimizer.step()
    assert (seen["lr"], seen["weight_decay"]) == pytest.approx((0.01 * 0.5**7, 0.1), rel=0.01)


def test_the_alpha_of_another_optimizer_is_kept() -> None:
    run = Run(controlled_streaming(), 4, lambda x: ADAM([{"params": x, "alpha": 0.5}]))
    assert settings_in_the_next_update(run.train(8))["alpha"] == 0.5


@pytest.mark.filterwarnings("ignore:training goes on without")
def test_streaming_keeps_a_small_learning_rate_that_control_raised_before_a_resume() -> None:
    inner = partial(ADAM, lr=1e-4)
    before = Run(controlled_streaming(target=2.2), 4, inner)
    assert settings_in_the_next_update(before.train(8))["lr"] > 1.2e-4
    run = Run(streaming(), 4, inner)
    run.optimizer.load_state_dict(before.optimizer.state_dict())
    assert settings_in_the_next_update(run)["lr"] == 1e-4


def test_the_whole_model_is_sent_in_the_background_before_a_step_blocks() -> None:
    records = Run(controlled_streaming(tolerance=0.9), 2, ADAM).train(100).records[40:]
    whole = [each for each in records if each.bits == 1 and not each.is_awaited]
    assert sum(each.distance > each.target for each in whole) > 10


def test_a_blocking_step_raises_the_learning_rate_only_after_the_warm_up() -> None:
    run, taken = Run(controlled_streaming(tolerance=0.1), 16, ADAM), []
    run.optimizer.inner.register_step_pre_hook(lambda o, *_: taken.append(o.param_groups[0]["lr"]))
    warm_up = [0.01 * step for step in range(1, 11)]
    for lr in *warm_up, 0.1, 0.09:
        run.optimizer.param_groups[0]["lr"] = lr
        run.train(1)
    assert all(each.is_awaited for each in run.records[-5:])
    # In noise, a constant rate gets the whole shortfall of 16 workers, and a decayed one its cap.
    assert taken == pytest.approx([*warm_up, 0.4, 0.17])


@pytest.mark.slow
@pytest.mark.parametrize("inner", [ADAM, SGD])
def test_a_blocking_step_sends_all_parameters_in_the_bits_that_it_records(inner: Any) -> None:
    last = Run(controlled_streaming(tolerance=0.15), 2, inner, (512, 32256)).train(40).records[-1]
    assert last.bits in (2, 3, 4)
    assert last.bytes_sent == 2 * last.bits * 128 * 34


def test_each_further_bit_leaves_less() -> None:
    values = torch.randn(64, 256, generator=torch.Generator().manual_seed(0))
    errors = []
    for bits in range(1, 5):
        message = torch.empty(bits * 64, signs.BLOCK_BYTES, dtype=torch.uint8)
        signs.encode(values, torch.full((64,), 256.0), 1.0, message)
        errors.append(float((signs.decode(message, bits) - values).square().mean()))
    assert errors[0] == pytest.approx(1 - 2 / np.pi, rel=0.05)
    assert all(after < 0.45 * before for before, after in pairwise(errors))


def test_sparse_gradients_count_as_the_all_gather_that_ddp_makes() -> None:
    def sparse(weight: Tensor) -> None:
        weight.grad = (weight.grad * (torch.arange(4000) < 10)).to_sparse()

    run = Run(controlled_streaming(), 4, partial(optim.SGD, lr=0.01), [4000]).train(2, sparse)
    assert run.optimizer.summary()["ddp_bytes"] == 2 * 3 * 4 * 10 * (4 + 2 * 8)
