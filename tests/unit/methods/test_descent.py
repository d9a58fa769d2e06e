"""The cap on the learning rate is lifted while the gradients keep their direction."""

import copy
from collections.abc import Iterable

import numpy as np
import pytest
import torch
from torch import Tensor

from consensus_opt import controlled_streaming
from consensus_opt.methods.descent import Descent
from tests.support.noise import Run

COMMON, OWN = np.eye(5)[0], np.eye(5)[1:]
"""Four workers share one direction, and each has another to itself."""
PEAK, DECAYED = 0.1, 0.09


def after(signs: Iterable[float], start: Descent | None = None, lr: float = PEAK) -> Descent:
    descent = start or Descent()
    for step, sign in enumerate(signs):
        descent = descent.after(sign * COMMON + (-1) ** step * OWN, lr)
    return descent


def test_there_is_headroom_while_the_gradient_keeps_its_direction() -> None:
    assert Descent().headroom(DECAYED) == 0
    assert after([1] * 5).headroom(DECAYED) == 1
    assert after([1, -1] * 15, after([1] * 3)).headroom(DECAYED) == 0


def test_one_step_does_not_overturn_the_verdict() -> None:
    assert after([-1], after([1] * 20)).headroom(DECAYED) == 1
    assert after([1, -1] * 10 + [-1, -1]).headroom(DECAYED) == 0


def test_what_held_at_a_lower_rate_does_not_count() -> None:
    low = after([1] * 20)
    assert after([1], low, lr=2 * PEAK).headroom(DECAYED) == 0
    assert low.after(COMMON + OWN, PEAK).headroom(DECAYED) == 1


def test_in_mere_noise_only_a_constant_rate_has_headroom() -> None:
    in_noise = Descent(cosine=0.0, peak_lr=PEAK)
    assert [in_noise.headroom(lr) for lr in (DECAYED, PEAK, 2 * PEAK)] == [0, 1, 0]
    assert after([1, -1] * 15).headroom(PEAK) == 0


def test_the_shortfall_is_that_of_the_gradients_whatever_their_scales() -> None:
    scales = np.array([[1], [10], [100], [1000]])
    descent = Descent().after(scales * (COMMON + OWN), 0.1)
    assert descent.shortfall(4) == pytest.approx((2 / 1.25) ** 0.5, rel=1e-3)
    assert Descent().after(np.array([[1.0, 0.1], [-1.0, 0.1]]), 0.1).shortfall(2) == 2**0.5


@pytest.mark.parametrize("first", [0.0, np.inf, np.nan, 1.0])
def test_gradients_that_are_missing_overflowed_or_averaged_are_skipped(first: float) -> None:
    gradients, before = np.ones((4, 5)), after([1] * 3)
    gradients[0] = first
    assert before.after(gradients, 0.1) == before


def train(run: Run, steps: int, turn: int) -> float:
    """Add a common gradient, which changes its sign if ``turn`` is -1; return the last rate."""

    def add(*x: Tensor) -> None:
        for p in x:
            p.grad += 0.5 * turn**run.optimizer.clock

    rates: list[float] = []
    inner = run.optimizer.inner
    with inner.register_step_pre_hook(lambda *_: rates.append(inner.param_groups[0]["lr"])):
        run.train(steps, add)
    return rates[-1]


@pytest.mark.parametrize(("turn", "factor"), [(1, (1.25 / 0.5) ** 0.5), (-1, 1)])
def test_a_constant_rate_rises_only_if_it_is_low(turn: int, factor: float) -> None:
    run = Run(controlled_streaming(max_exchanges=0))
    assert train(run, 20, turn) == pytest.approx(0.01 * factor, rel=0.15)


def test_a_resume_keeps_the_measurement_and_the_sketch_in_flight() -> None:
    run, resumed = (Run(controlled_streaming(share=1)) for _ in range(2))
    train(run, 3, 1)
    resumed.x.load_state_dict(run.x.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))
    assert train(resumed, 3, 1) == train(run, 3, 1) > 0.01
    assert torch.equal(resumed.values(), run.values())
