"""Layers that are frozen when the workers meet: they have trained, lately or once, or never.

The oracle is two bare optimizers with one loop each, averaged by hand.
"""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD

from consensus_opt import ConsensusOptimizer, gossip_sgd, local_sgd
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.problems import average_by_hand, flat, loss_of, mlp, same

PERIOD = 2


def frozen_in(when: str, step: int) -> bool:
    """Whether the first layer is frozen in this step, where rounds come after steps 1, 3, 5."""
    return {
        "in every second step": step % 2 == 1,
        "just before a round": step >= 3,
        "long before the end": step >= 2,
        "but for one step": step != 2,
    }[when]


WHENS = ("in every second step", "just before a round", "long before the end", "but for one step")
STEPS = 8


def train_step(model: Any, optimizer: torch.optim.Optimizer, when: str, step: int, m: int) -> None:
    model[0].requires_grad_(not frozen_in(when, step))
    optimizer.zero_grad()
    loss_of(model, m, step).backward()
    optimizer.step()


def frozen_at_times(rank: int, when: str, stop: int) -> tuple[Tensor, float]:
    """The parameters at the end, and the distance then."""
    model: Any = mlp()
    model[0].requires_grad_(not frozen_in(when, 0))
    optimizer = ConsensusOptimizer(SGD(model.parameters(), lr=0.1), local_sgd(PERIOD), timeout=30)
    for step in range(STEPS):
        if step == stop:  # goes on in a new process
            state, values = optimizer.state_dict(), model.state_dict()
            model = mlp()
            model.load_state_dict(values)
            model[0].requires_grad_(not frozen_in(when, step))
            inner = SGD(model.parameters(), lr=0.1)
            optimizer = ConsensusOptimizer(inner, local_sgd(PERIOD), broadcast=False, timeout=30)
            optimizer.load_state_dict(state)
        train_step(model, optimizer, when, step, rank)
    return flat(model), optimizer.consensus_distance()


def whole_and_resumed(rank: int, when: str) -> list[tuple[Tensor, float]]:
    return [frozen_at_times(rank, when, stop) for stop in (STEPS, 3)]


@pytest.mark.parametrize("when", WHENS)
def test_a_layer_that_trained_since_the_last_round_is_averaged_frozen_or_not(when: str) -> None:
    models = [mlp(), mlp()]
    optimizers = [SGD(model.parameters(), lr=0.1) for model in models]
    for step in range(STEPS):
        for m, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            train_step(model, optimizer, when, step, m)
        if step % PERIOD == 1:
            average_by_hand(models)
    for model, runs in zip(models, run_ranks(2, whole_and_resumed, when), strict=True):
        for found, distance in runs:
            torch.testing.assert_close(found, flat(model))
            assert distance == 0.0


def differences_of_gossip(rank: int) -> tuple[Tensor, Tensor, dict[str, float], Tensor]:
    """Gossip has left some when the first layer is frozen for good."""
    model: Any = mlp()
    model[2].requires_grad_(False)
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring"), model=model, timeout=30)
    for step in range(6):
        model[0].requires_grad_(step < 3)
        model[2].requires_grad_(step >= 3)
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()
    distances = optimizer.consensus_distances()
    own = flat(model)
    with optimizer.averaged():
        mean = flat(model)
    assert same(flat(model), own)
    optimizer.synchronize()
    return own, mean, distances, flat(model)


def test_collective_calls_average_what_was_frozen_for_good_too() -> None:
    outcomes = run_ranks(4, differences_of_gossip)
    owns = torch.stack([own for own, *_ in outcomes])
    for own, mean, distances, end in outcomes:
        assert not same(own, mean)
        torch.testing.assert_close(mean, owns.mean(0))
        assert same(mean, end)
        assert same(mean, outcomes[0][1])
        exact = float((owns - owns.mean(0)).square().sum(1).mean().sqrt())
        whole = sum(value**2 for value in distances.values()) ** 0.5
        assert whole == pytest.approx(exact, rel=1e-4)
        assert all(value > 0 for value in distances.values())


def end_early(rank: int) -> Tensor:
    """The first layer trains in the third step alone, after which rank 1 has no more data."""
    model: Any = mlp()
    model[0].requires_grad_(False)
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, local_sgd(PERIOD), timeout=30)
    with optimizer.join():
        for step in range(3 if rank == 1 else STEPS):
            model[0].requires_grad_(step == 2)
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.step()
            model[0].requires_grad_(False)
    return flat(model)


def test_workers_without_data_follow_what_was_frozen() -> None:
    first, second = run_ranks(2, end_early)
    assert same(first, second)


def freeze_on_one_rank(rank: int) -> None:
    model: Any = mlp()
    model[0].requires_grad_(rank == 0)
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, local_sgd(1), timeout=30, broadcast=False)
    optimizer.synchronize()


def test_what_is_frozen_on_some_ranks_only_is_named() -> None:
    for outcome in run_ranks_loosely(2, freeze_on_one_rank):
        assert "RankMismatchError" in str(outcome)
        assert "requires_grad" in str(outcome) or "parameters" in str(outcome)


def start_with_a_frozen_backbone(rank: int) -> list[Tensor]:
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    model[0].requires_grad_(False)
    head = [p for p in model.parameters() if p.requires_grad]
    ConsensusOptimizer(SGD(head, lr=0.1), local_sgd(1), model=model, timeout=30)
    return [value.clone() for value in model.state_dict().values()]


def test_all_workers_start_from_rank_0s_frozen_layers_also_outside_of_the_optimizer() -> None:
    first, second = run_ranks(2, start_with_a_frozen_backbone)
    assert same(first, second)


def measure_while_one_is_done(rank: int) -> tuple[float, Tensor]:
    """Rank 1 has no data, and the first layer is in no optimizer."""
    model: Any = mlp()
    optimizer = ConsensusOptimizer(
        SGD(model[2].parameters(), lr=0.1), local_sgd(100), model=model, timeout=30
    )
    distance = 0.0
    with optimizer.join():
        if rank == 0:
            loss_of(model, rank, 0).backward()
            optimizer.step()
            distance = optimizer.consensus_distance()
    return distance, flat(model)


def test_a_worker_without_data_answers_for_the_parameters_that_are_compared() -> None:
    (distance, first), (_, second) = run_ranks(2, measure_while_one_is_done)
    assert distance == pytest.approx(float((first - second).norm()) / 2)
    assert distance > 0
