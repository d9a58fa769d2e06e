"""Sizes that would exhaust memory or take hours are refused at once, with their limit."""

from collections.abc import Callable

import pytest
from torch import nn

from consensus_opt import Sketch, consensus_control, gossip_sgd, local_sgd
from consensus_opt.simulation import Simulation
from consensus_opt.topology import BaseGraph, OnePeerExponential, Ring
from tests.support.problems import random_rows, same, stacked


@pytest.mark.parametrize(
    ("call", "limit"),
    [
        (lambda: Ring().mixing(32_769), "32,768"),
        (lambda: BaseGraph().cycle(10**9), "32,768"),
        (lambda: OnePeerExponential().mixing(10**12), "32,768"),
        (lambda: Ring().mixing(8193).lambda_2, "8,192"),
        (lambda: gossip_sgd("ring", accelerated=True).average.matrices(8193, 0, 2), "8,192"),
        (lambda: gossip_sgd("ring", accelerated=True).average.matrices(8, 0, 4097), "4,096"),
        (lambda: gossip_sgd("ring", exchanges=10**9), "1,000,000"),
        (lambda: Sketch(2**30), "67,108,864"),
        (lambda: Simulation(nn.Linear(2, 2), 10**9, local_sgd(4)), "16,777,216"),
    ],
)
def test_a_size_beyond_its_limit_is_refused(call: Callable[[], object], limit: str) -> None:
    with pytest.raises(ValueError, match=f"the limit is {limit};"):
        call()


@pytest.mark.slow
@pytest.mark.parametrize("accelerated", [False, True])
@pytest.mark.parametrize("n", [2, 16, 64])
def test_max_exchanges_beyond_its_limit_is_refused_only_if_the_target_is_out_of_reach(
    accelerated: bool, n: int
) -> None:
    def one_round(target: float, most: int) -> object:
        method = consensus_control("ring", target, (0.0, 1.0), most, accelerated=accelerated)
        parameter, optimizer = stacked(random_rows(n, 8), method)
        optimizer.step()
        return parameter.detach()

    assert same(one_round(0.5, 10**9), one_round(0.5, 1000))
    if n > 2:  # two workers reach the exact mean
        with pytest.raises(ValueError, match=r"max_exchanges is 1,000,000,000; the limit"):
            one_round(0.0, 10**9)
