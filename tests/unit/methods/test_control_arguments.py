"""What the control of the consensus distance takes, and what it refuses at construction."""

import math
from typing import Any

import pytest

from consensus_opt import GradientNorm, KeepBelow, consensus_control
from tests.support.control_runs import ALWAYS
from tests.support.problems import random_rows, stacked


def test_a_control_of_a_part_of_training_asks_for_its_length_in_the_first_step() -> None:
    rows = random_rows(4, 3)
    _, optimizer = stacked(rows, consensus_control("ring", 0.5))
    with pytest.raises(ValueError, match=r"\(0.0, 0.5\).*not known.*write optimizer.total_steps ="):
        optimizer.step()
    optimizer.total_steps = 10
    optimizer.step()
    assert (optimizer.total_steps, optimizer.rounds) == (10, 1)
    with pytest.raises(ValueError, match="total_steps is 0"):
        optimizer.total_steps = 0
    stacked(rows, consensus_control("ring", 0.5, during=ALWAYS))[1].step()


@pytest.mark.parametrize("during", [(0.5, 0.5), (0.6, 0.2), (-0.1, 0.5), (0.0, 1.1), (0, 5000)])
def test_what_is_no_part_of_training_is_refused(during: tuple[float, float]) -> None:
    with pytest.raises(ValueError, match=r"during is .* rising fractions .* write during="):
        consensus_control("ring", 0.5, during=during)


@pytest.mark.parametrize("max_exchanges", [0, -1])
def test_a_round_of_no_exchange_is_refused(max_exchanges: int) -> None:
    with pytest.raises(ValueError, match=r"max_exchanges is .* at least 1; write"):
        consensus_control("ring", 0.5, max_exchanges=max_exchanges)


@pytest.mark.parametrize("value", [-0.1, math.nan])
def test_negative_targets_are_refused(value: float) -> None:
    with pytest.raises(ValueError, match=r"the target distance is .* at least 0; write"):
        consensus_control("ring", value)
    with pytest.raises(ValueError, match=r"rho is .* at least 0; write"):
        GradientNorm(value)


@pytest.mark.parametrize("decay", [-0.1, 1.0, math.nan])
def test_an_average_that_never_moves_is_refused(decay: float) -> None:
    with pytest.raises(ValueError, match=r"decay of phi is .*; write 0.99"):
        GradientNorm(decay=decay)


@pytest.mark.parametrize("target", ["0.5", True, [0.5]])
def test_what_is_neither_a_number_nor_a_target_is_refused(target: Any) -> None:
    with pytest.raises(TypeError, match=r"at least 0; write .* or target=GradientNorm"):
        KeepBelow(target)


def test_the_default_target_is_a_quarter_of_phi() -> None:
    assert consensus_control("ring").control == KeepBelow(GradientNorm(0.25))
