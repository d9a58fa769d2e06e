"""Rounds after a load: short jobs, and a method that differs from the saved one."""

import copy
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    consensus_control,
    diloco,
    gossip_sgd,
    local_sgd,
    quadratic_sync,
)
from consensus_opt.topology import topology
from tests.support.problems import random_rows, stacked

N = 4
ROWS = random_rows(N, 6)


def test_rounds_that_follow_the_rate_come_also_where_jobs_are_short() -> None:
    rounds: list[int] = []
    state: dict[str, Any] | None = None
    for _ in range(6):  # jobs of 40 steps, and a round is due every 100
        parameter = nn.Parameter(ROWS.clone())
        inner = SGD([parameter], lr=0.1)
        if state is not None:
            inner.load_state_dict(state)
        optimizer = ConsensusOptimizer(
            inner,
            quadratic_sync(1.0),
            transport=StackedTransport(N),
            telemetry=lambda record: rounds.append(record.step),
        )
        for _ in range(40):
            optimizer.step()
        state = copy.deepcopy(optimizer.state_dict())
    assert rounds == [100, 200]


def test_a_control_is_asked_for_the_length_of_training_after_a_load_too() -> None:
    method = consensus_control("ring")
    _, optimizer = stacked(ROWS, method, total_steps=10)
    optimizer.step()
    _, again = stacked(ROWS, method)
    again.load_state_dict(optimizer.state_dict())
    for _ in range(2):
        with pytest.raises(ValueError, match="its length is not known"):
            again.step()


def test_a_run_that_was_compressed_may_go_on_without() -> None:
    rows = random_rows(N, 600)
    _, optimizer = stacked(rows, local_sgd(1, compress="int8"))
    optimizer.step()
    parameter, again = stacked(rows, local_sgd(1))
    again.load_state_dict(optimizer.state_dict())
    sent = again.bytes_sent
    again.step()
    assert again.bytes_sent - sent == 2 * (N - 1) * 600 * 4
    torch.testing.assert_close(parameter.detach(), rows.mean(0).expand_as(rows))


@pytest.mark.parametrize("before", [local_sgd(1), gossip_sgd("ring")], ids=["all", "ring"])
def test_a_run_that_was_compressed_may_go_on_with_other_neighbours(before: Method) -> None:
    rows = random_rows(N, 600)
    _, optimizer = stacked(rows, replace(before, compress="int8"))
    optimizer.step()
    parameter, again = stacked(rows, gossip_sgd("star", compress="int8"))
    again.load_state_dict(optimizer.state_dict())
    again.step()
    expected = torch.tensor(topology("star").mixing(N).weights).float() @ rows
    torch.testing.assert_close(parameter.detach(), expected)


def test_an_outer_optimizer_does_not_go_back_to_before_a_time_with_another_method() -> None:
    state, rows = None, ROWS[:1].expand_as(ROWS)
    for number, method in enumerate([diloco(2), local_sgd(2), diloco(2)]):
        parameter, optimizer = stacked(rows + 10 * number, method)  # moved on meanwhile
        if state is not None:
            optimizer.load_state_dict(state)
        optimizer.step()
        optimizer.step()
        state = copy.deepcopy(optimizer.state_dict())
    torch.testing.assert_close(parameter.detach(), rows + 20)
