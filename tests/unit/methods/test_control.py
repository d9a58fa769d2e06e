"""Control of the consensus distance: the exchanges each round makes, and how well they hold it."""

import math
from itertools import chain, repeat

import numpy as np
import pytest
import torch
from torch import Tensor

from consensus_opt import KeepBelow, RoundRecord, consensus_control, gossip_sgd, local_sgd
from consensus_opt.methods.consensus_distance import of_squares
from consensus_opt.methods.control import Forecast, Outcome
from consensus_opt.topology import topology
from consensus_opt.topology.polynomial_gossip import polynomial
from tests.support.control_runs import ALWAYS, WIDTH, N, run
from tests.support.problems import random_rows, same, stacked


def exact(rows: Tensor) -> float:
    wide = rows.double()
    return float((wide - wide.mean(0)).square().sum(1).mean().sqrt())


# ------------------------------------------------------------------ ends of the range


@pytest.mark.parametrize("name", ["ring", "torus", "exponential", "one_peer_exponential", "base3"])
def test_without_limit_it_is_plain_gossip_bit_for_bit(name: str) -> None:
    control = consensus_control(name, math.inf, during=ALWAYS, accelerated=False)
    controlled, records = run(control, 9)
    assert same(controlled, run(gossip_sgd(name), 9)[0])
    assert [r.exchanges for r in records] == [1] * 9
    assert all(r.target is None and r.distance is not None for r in records)


def test_without_limit_each_round_reports_the_distance_after_its_exchange() -> None:
    def check(record: RoundRecord, rows: Tensor) -> None:
        assert record.distance == pytest.approx(exact(rows), rel=0.1)
        assert record.distance_source == "sketch"

    run(consensus_control("ring", math.inf, during=ALWAYS), 9, check=check)


def test_a_target_of_zero_on_a_complete_graph_is_averaging_in_each_step() -> None:
    controlled, _ = run(consensus_control("complete", 0.0, during=ALWAYS, max_exchanges=3), 9)
    averaged, _ = run(local_sgd(1), 9)
    torch.testing.assert_close(controlled, averaged, rtol=1e-5, atol=1e-6)


def test_equal_workers_meet_a_target_of_zero_with_one_exchange() -> None:
    parameter, optimizer = stacked(
        torch.zeros(N, 5), consensus_control("ring", 0.0, during=ALWAYS), telemetry=(r := []).append
    )
    for _ in range(5):
        optimizer.step()
    assert [(record.exchanges, record.distance) for record in r] == [(1, 0.0)] * 5
    assert same(parameter, torch.zeros(N, 5))


def test_a_target_out_of_reach_is_left_after_the_most_exchanges_and_training_goes_on() -> None:
    method = consensus_control("ring", 1e-4, during=ALWAYS, max_exchanges=3, accelerated=False)
    rows, records = run(method, 12)
    assert [(r.exchanges, r.limit) for r in records] == [(3, "max_exchanges=3")] * 12
    assert all(r.distance is not None and r.distance > 1e-4 == r.target for r in records)
    assert same(rows, run(gossip_sgd("ring", exchanges=3), 12)[0])


# ------------------------------------------------------------------ the rule


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ring", "torus", "one_peer_exponential", "base2"])
@pytest.mark.parametrize("target", [2.0, 0.7, 0.3])
def test_the_exact_distance_stays_below_a_reachable_target(name: str, target: float) -> None:
    held: list[bool] = []

    def check(record: RoundRecord, rows: Tensor) -> None:
        held.append(exact(rows) <= target)
        assert record.target == target
        assert 1 <= record.exchanges <= 64

    run(consensus_control(name, target, during=ALWAYS, max_exchanges=64), 100, check=check)
    assert sum(held) >= 0.99 * len(held)


def forecast(*distances: float, error: float = 0.0, extra: tuple[float, ...] = ()) -> Forecast:
    """What 0, 1, 2, ... exchanges lead to; the last one stays."""
    shape = np.array([1 + 4 * error, 1, 1, 1 - 4 * error])
    endless = chain(distances, repeat(distances[-1]))
    return (of_squares(d**2 * shape / shape.sum(), extra) for d in endless)


def test_each_round_makes_the_first_number_that_is_enough() -> None:
    halves = forecast(8.0, 4.0, 2.0, 1.0, 0.5)
    outcome = KeepBelow(1.0, ALWAYS).decide(1, None, lambda _: halves, {})
    assert outcome == Outcome(3, 1.0, 1.0)


def test_a_distance_counts_with_two_standard_errors_on_top() -> None:
    error = next(forecast(1.0, error=0.1)).error
    assert 0.01 < error < 0.5
    for limit, exchanges in ((1 + 2.01 * error, 1), (1 + 1.99 * error, 2)):
        control = KeepBelow(limit, ALWAYS)
        outcome = control.decide(1, None, lambda _: forecast(2.0, 1.0, 0.5, error=0.1), {})
        assert outcome.exchanges == exchanges


def test_what_is_no_number_is_not_exchanged_for() -> None:
    outcome = KeepBelow(1.0, ALWAYS).decide(1, None, lambda _: forecast(math.nan), {})
    assert outcome.exchanges == 1


def test_no_more_exchanges_are_made_than_the_exact_distance_needs_by_much() -> None:
    ring, records = topology("ring").mixing(N), list[RoundRecord]()
    method = consensus_control("ring", 0.4, during=ALWAYS)
    x, optimizer = stacked(
        random_rows(1, WIDTH).repeat(N, 1), method, 0.1, telemetry=records.append
    )
    needed = held = 0
    for step in range(100):
        x.grad = x.detach() - random_rows(N, WIDTH, seed=9) + random_rows(N, WIDTH, seed=100 + step)
        before = (x.detach() - 0.1 * x.grad).double()
        reached = (exact(torch.tensor(polynomial(ring, q)) @ before) for q in range(1, 17))
        needed += next(q for q, distance in enumerate(reached, 1) if distance <= 0.4)
        optimizer.step()
        held += exact(x.detach()) <= 0.4
    assert needed > 200
    assert sum(record.exchanges for record in records) <= 1.2 * needed
    assert held >= 99


def test_outside_of_its_part_of_training_a_round_makes_one_exchange_and_still_measures() -> None:
    def check(record: RoundRecord, rows: Tensor) -> None:
        assert record.distance == pytest.approx(exact(rows), rel=1e-4)
        assert record.distance_source == "sketch"

    method = consensus_control("ring", 0.3, during=(0.2, 0.6), accelerated=False)
    _, records = run(method, 10, check=check, total_steps=10)
    on = [r.step for r in records if r.target is not None]
    assert on == [3, 4, 5, 6]
    assert [r.step for r in records if r.exchanges != 1] == on


def test_a_training_that_is_longer_than_was_said_stays_in_its_last_part() -> None:
    for during, on in (((0.0, 0.5), [1, 2, 3]), ((0.5, 1.0), [4, 5, 6, 7, 8, 9])):
        _, records = run(consensus_control("ring", 0.3, during=during), 9, total_steps=6)
        assert [r.step for r in records if r.target is not None] == on


def test_exchanges_are_made_together_so_that_they_can_be_accelerated() -> None:
    plain, accelerated = (
        sum(r.exchanges for r in run(method, 60)[1][20:])
        for method in (
            consensus_control("ring", 0.5, during=ALWAYS, accelerated=False),
            consensus_control("ring", 0.5, during=ALWAYS),
        )
    )
    assert accelerated < 0.8 * plain
