"""Targets of the consensus distance, and what the record of a round says of them."""

import math

import pytest

from consensus_opt import GradientNorm, consensus_control
from consensus_opt.methods.consensus_distance import Distance
from tests.support.control_runs import ALWAYS, WIDTH, N, run
from tests.support.problems import random_rows, stacked
from tests.support.reference_target import OfReference


def test_the_gradient_target_is_rho_times_the_corrected_moving_average() -> None:
    target, memory = GradientNorm(rho=0.25, decay=0.9), dict[str, float]()
    squares = [4.0, 1.0, 9.0, 2.0]
    weights = [0.9**age * 0.1 for age in range(4)]
    for k, square in enumerate(squares):
        measured = Distance(1.0, 0.0, (square, 1.0))
        terms = zip(weights, reversed(squares[: k + 1]), strict=False)
        expected = sum(w * s for w, s in terms) / sum(weights[: k + 1])
        limit = target.at(k + 1, None, measured, memory)
        assert limit == pytest.approx(0.25 * math.sqrt(expected))


def test_a_round_after_several_steps_weighs_as_much_as_they_do() -> None:
    target = GradientNorm(rho=1.0, decay=0.9)
    once, one_by_one = dict[str, float](), dict[str, float]()
    target.at(3, None, Distance(1.0, 0.0, (12.0, 3.0)), once)
    for step in range(3):
        target.at(step, None, Distance(1.0, 0.0, (4.0, 1.0)), one_by_one)
    assert once == pytest.approx(one_by_one)


def test_without_any_gradient_the_gradient_target_sets_no_limit() -> None:
    target, memory = GradientNorm(), dict[str, float]()
    assert target.at(1, None, Distance(1.0, 0.0, (0.0, 0.0)), memory) == math.inf


def test_the_gradient_target_of_a_round_is_in_its_record() -> None:
    rows = random_rows(1, WIDTH).repeat(N, 1)
    parameter, optimizer = stacked(
        rows,
        consensus_control("ring", GradientNorm(0.1, decay=0.0), during=ALWAYS),
        0.1,
        telemetry=(records := []).append,
    )
    for step in range(5):
        parameter.grad = random_rows(N, WIDTH, seed=step)
        phi = float(parameter.grad.double().square().sum(1).mean().sqrt())
        optimizer.step()
        assert records[-1].target == pytest.approx(0.1 * phi)


def test_a_target_of_the_user_limits_each_phase() -> None:
    target = OfReference(0.25, ((0.0, 0.5, 4.0), (0.5, 0.75, 2.0)))
    _, records = run(consensus_control("ring", target, during=ALWAYS), 16, total_steps=16)
    assert [record.target for record in records] == [1.0] * 8 + [0.5] * 4 + [None] * 4
