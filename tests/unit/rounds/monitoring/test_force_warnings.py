"""Pushes that do other than a user would expect are told of once, with what to write."""

import warnings
from itertools import product
from typing import Any

import pytest
import torch

from consensus_opt import Method, dppf, dsgd_ac, local_sgd
from consensus_opt.methods.schedules import Constant, Linear
from tests.support.problems import random_rows, stacked

NORM = 10.0


def told(method: Method, total_steps: int | None = None) -> list[str]:
    """The warnings of 12 steps of 4 workers around a centre of norm 10."""
    rows = random_rows(1, 100) + 0.01 * random_rows(4, 100, seed=1)
    rows *= NORM / rows.mean(0).norm()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        _, optimizer = stacked(rows, method, total_steps=total_steps)
        for _ in range(12):
            optimizer.step()
    return [str(each.message) for each in caught]


@pytest.mark.parametrize("topology", [None, "ring"])
def test_a_radius_that_is_large_for_the_network_is_told_once(topology: str | None) -> None:
    (text,) = told(dppf(alpha=0.1, lam=0.34, topology=topology), total_steps=12)
    assert "lam / alpha = 0.34 / 0.1 = 3.4" in text
    assert "norm of 10" in text
    assert "Leave lam out" in text


@pytest.mark.parametrize(
    ("method", "total_steps"),
    [
        *product([dppf(alpha=0.1, lam=0.32), dppf(), dppf(radius=50.0), local_sgd(4)], [12]),
        *product([dppf(), dppf(alpha=0.1, lam=Constant(0.1)), dsgd_ac("ring", 0.1)], [None]),
    ],
    ids=str,
)
def test_other_radii_and_schedules_are_not_told_of(method: Method, total_steps: int | None) -> None:
    assert told(method, total_steps) == []


@pytest.mark.parametrize(
    "method",
    [dppf(lam=0.1), dppf(alpha=Linear(0.1, start=1.0)), dppf(radius=Linear(5.0))],
    ids=str,
)
def test_a_schedule_that_stays_constant_without_total_steps_is_told_once(method: Method) -> None:
    (text,) = told(method)
    assert "changes over training, and the number of steps is not known: it stays at" in text
    assert "total_steps=10000" in text
    assert told(method, total_steps=12) == []


@pytest.mark.parametrize("rate", [1.0, 0.999])
def test_dppf_says_that_it_does_not_push_while_the_learning_rate_never_falls(rate: float) -> None:
    rows = random_rows(4, 100)
    _, optimizer = stacked(rows, dppf(), lr=0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, rate)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(40):
            optimizer.step()
            schedule.step()
    texts = [str(each.message) for each in caught]
    assert len(texts) == (rate == 1.0)
    assert all(text.startswith("DPPF does not push") for text in texts)
    assert all("total_steps=10000" in text for text in texts)


def test_a_run_that_is_resumed_while_the_learning_rate_falls_is_not_told_that_it_stays() -> None:
    def run(state: dict[str, Any] | None) -> dict[str, Any]:
        _, optimizer = stacked(random_rows(4, 100), dppf(), lr=0.1)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 2000)
        if state is not None:
            optimizer.load_state_dict(state)
        for _ in range(1100 if state is None else 20):
            optimizer.step()
            schedule.step()
        return optimizer.state_dict()

    state = run(None)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run(state)
