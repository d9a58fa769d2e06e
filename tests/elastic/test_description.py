"""Another experiment differs in a setting that is named; a resumed node of the same does not."""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

import consensus_opt as co
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic.job import Job

Schedule = Callable[[Any], Any]


class Described(Exception):
    """Ends a node's loop before it asks the store."""


@pytest.fixture(autouse=True)
def elastic(monkeypatch: pytest.MonkeyPatch) -> None:
    def stop(job: Job, description: dict[str, str], *_: Any) -> None:
        raise Described(description)

    monkeypatch.setenv(STORE, "127.0.0.1:0")
    monkeypatch.setattr(Job, "open", stop)


def warm_up(step: int, *, steps: int) -> float:
    return min(1.0, (step + 1) / steps)


def linear(optimizer: Any, steps: int = 10) -> Any:
    return schedulers.LambdaLR(optimizer, partial(warm_up, steps=steps))


def sequential(optimizer: Any, gamma: float = 0.5) -> Any:
    parts = [schedulers.LinearLR(optimizer), schedulers.MultiStepLR(optimizer, [1, 9], gamma)]
    return schedulers.SequentialLR(optimizer, parts, [2])


def one_cycle(optimizer: Any, max_lr: float = 0.1) -> Any:
    return schedulers.OneCycleLR(optimizer, max_lr, total_steps=50)


def build(
    activation: type[nn.Module] = nn.ReLU, dropout: float = 0.1, **group: Any
) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(nn.Linear(4, 4), activation(), nn.Dropout(dropout), nn.Linear(4, 1))
    groups = [{"params": model[0].parameters()}, {"params": model[3].parameters(), **group}]
    return model, torch.optim.AdamW(groups)


def description_of(optimizer: co.ConsensusOptimizer, scheduler: Any) -> dict[str, str]:
    with pytest.raises(Described) as raised:
        next(optimizer.steps(50, scheduler))
    return raised.value.args[0]


def fresh(schedule: Schedule = linear, **settings: Any) -> dict[str, str]:
    model, inner = build(**settings)
    optimizer = co.ConsensusOptimizer(inner, co.local_sgd(2), model=model)
    return description_of(optimizer, schedule(optimizer))


@pytest.mark.parametrize(
    ("settings", "name", "value"),
    [
        ({"lr": 0.03}, "lr of parameter group 1", "0.03"),
        ({"lr": torch.tensor(0.5)}, "lr of parameter group 1", "0.5"),
        ({"weight_decay": 0}, "weight_decay of parameter group 1", "0"),
        ({"betas": (0.9, 0.95)}, "betas of parameter group 1", "(0.9, 0.95)"),
        ({"amsgrad": True}, "amsgrad of parameter group 1", "True"),
        ({"activation": nn.Tanh}, "layer #1", "Tanh()"),
        ({"dropout": 0.3}, "layer #2", "Dropout(p=0.3, inplace=False)"),
    ],
)
def test_another_setting_is_named(settings: dict[str, Any], name: str, value: str) -> None:
    assert fresh(**settings)[name] == value != fresh()[name]


@pytest.mark.parametrize(
    ("schedule", "other", "said"),
    [
        (linear, {"steps": 20}, "steps=20"),
        (sequential, {"gamma": 0.1}, "gamma=0.1"),
        (one_cycle, {"max_lr": 25.0}, "base_lrs=[1.0, 1.0]"),
    ],
)
def test_another_schedule_is_named(schedule: Schedule, other: dict[str, Any], said: str) -> None:
    ((name, value),) = fresh(partial(schedule, **other)).items() - fresh(schedule).items()
    assert name.startswith("schedule #")
    assert said in value


def test_nodes_may_choose_their_kernels() -> None:
    assert fresh(foreach=True) == fresh(fused=True) == fresh()


SCHEDULES = [
    linear,
    sequential,
    one_cycle,
    partial(schedulers.CosineAnnealingWarmRestarts, T_0=2, T_mult=2),
    partial(schedulers.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=3),
    partial(schedulers.ReduceLROnPlateau, patience=0),
]


@pytest.mark.parametrize("loads_first", [False, True])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_resumed_node_is_like_a_fresh_one(schedule: Schedule, loads_first: bool) -> None:
    """Training has changed rates, momenta and the weight decay, by a scheduler and by hand."""
    model, inner = build(lr=0.03)
    scheduler = schedule(inner)
    expected = description_of(co.ConsensusOptimizer(inner, co.local_sgd(2), model=model), scheduler)
    for _ in range(5):
        inner.step()
        scheduler.step(*[1.0] if isinstance(scheduler, schedulers.ReduceLROnPlateau) else [])
        inner.param_groups[1]["weight_decay"] *= 2
    saved, saved_schedule = copy.deepcopy([inner.state_dict(), scheduler.state_dict()])

    model, inner = build(lr=0.03)
    scheduler = schedule(inner)
    if loads_first:
        inner.load_state_dict(saved)
    optimizer = co.ConsensusOptimizer(inner, co.local_sgd(2), model=model)
    inner.load_state_dict(saved)
    scheduler.load_state_dict(saved_schedule)
    assert inner.param_groups[1]["lr"] != 0.03
    assert description_of(optimizer, scheduler) == expected
