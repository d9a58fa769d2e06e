"""What the planner says, against hand calculations."""

from __future__ import annotations

import re

import pytest

from consensus_opt import Method, local_sgd
from consensus_opt._auto.estimates import all_reduce_seconds
from consensus_opt.cli.planner import plan


def recommended(text: str) -> Method:
    (line,) = re.findall(r"ConsensusOptimizer\(optimizer, (.*), model=model\)", text)
    method = eval(line, {"local_sgd": local_sgd})
    assert isinstance(method, Method)
    return method


def test_all_reduce_time_is_that_of_the_ring_algorithm() -> None:
    # 126 latencies, and 126/64 of the model at 1.25 GB/s.
    link = {"bandwidth": 1.25e9, "latency": 50e-6}
    assert all_reduce_seconds(64, 102_400_000, **link) == pytest.approx(0.0063 + 0.16128)
    assert all_reduce_seconds(1, 102_400_000, **link) == 0


@pytest.mark.parametrize("ratio", [0.1, 1.0, 1.01, 4.0, 4.1, 50.0, 1e6])
def test_rounds_are_hidden_by_the_steps_that_they_travel_for(ratio: float) -> None:
    text = plan(communication=ratio * 0.2, step=0.2)
    method = recommended(text)
    period = method.timing.next_round(0, 0.1, None)
    assert 4 <= period <= 64
    hidden = 1 if method.overlap else method.delay
    assert hidden >= min(ratio, 64)
    assert hidden < max(ratio, 1) + 1  # no more staleness than it takes
    fastest = (1 + ratio) / max(1, ratio / period)
    assert f"up to {fastest:.1f} times as fast" in text


def test_gradients_are_averaged_on_where_that_costs_nothing() -> None:
    text = plan(communication=0.01, step=0.25)
    assert text.startswith("Averaging gradients costs up to 4% of the time")
    assert "Keep it" in text
