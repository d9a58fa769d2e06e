"""A period that is too long is told, and a known length of training changes no released number."""

import warnings

import pytest
import torch

from consensus_opt import Method, consensus_control, diloco, dppf, local_sgd, quadratic_sync
from consensus_opt.optimizer.schedulers import scheduled_steps
from tests.support.problems import random_rows, stacked


@pytest.mark.parametrize("method", [diloco(), local_sgd(41), dppf(41)], ids=str)
@pytest.mark.parametrize("known_by", ["total_steps", "expect_steps", "steps"])
def test_a_period_beyond_the_training_is_told_in_the_first_step(
    method: Method, known_by: str
) -> None:
    _, optimizer = stacked(random_rows(4, 10), method)
    if known_by == "total_steps":
        optimizer.total_steps = 40
    else:
        getattr(optimizer, known_by)(40)
    with pytest.warns(UserWarning, match=r"due at step (41|500), and training has 40 .*period=4"):
        optimizer.step()


def test_a_round_in_the_last_step_is_not_told_of() -> None:
    _, optimizer = stacked(random_rows(4, 10), local_sgd(40), total_steps=40)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        optimizer.step()


@pytest.mark.parametrize(
    ("method", "given", "taken"),
    [
        (consensus_control("ring"), None, 40),
        (consensus_control("ring"), 30, 30),
        (dppf(), None, None),  # it follows the learning rate without
        (quadratic_sync(0.1), None, None),  # it would cut its last period
    ],
    ids=str,
)
def test_the_loop_gives_total_steps_only_where_no_result_changes(
    method: Method, given: int | None, taken: int | None
) -> None:
    _, optimizer = stacked(random_rows(4, 10), method, total_steps=given)
    assert next(optimizer.steps(40)) == 0
    assert optimizer.total_steps == taken


def test_a_scheduler_that_may_count_epochs_gives_no_length() -> None:
    optimizer, kinds = torch.optim.SGD([torch.zeros(1)], 0.1), torch.optim.lr_scheduler
    cosine = kinds.CosineAnnealingLR(optimizer, 90)
    assert (scheduled_steps(cosine), scheduled_steps(cosine, steps_every_batch=True)) == (None, 90)
    assert scheduled_steps(kinds.LinearLR(optimizer, total_iters=5), True) is None  # a warm-up
    assert scheduled_steps(kinds.OneCycleLR(optimizer, 0.1, total_steps=700)) == 700
