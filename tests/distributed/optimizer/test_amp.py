"""GradScaler: each rank decides alone whether it overflowed, and no rank waits for ever (C4).

The oracle is two bare optimizers, each with a GradScaler of its own, averaged by hand.
"""

import functools
import warnings
from itertools import product
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.optim import SGD, Adam, AdamW, Optimizer, lr_scheduler

from consensus_opt import ConsensusOptimizer, dppf, local_sgd
from tests.support.harness import run_ranks
from tests.support.problems import Make, average_by_hand, flat, loss_of, mlp, same
from tests.support.shared_jobs import selected

STEPS, PERIOD, OVERFLOW = 6, 2, 2
INNER: dict[str, Make] = {
    "sgd": lambda p: SGD(p, lr=0.1, momentum=0.9),
    "adam": lambda p: Adam(p, lr=0.01),
    "adamw_fused": lambda p: AdamW(p, lr=0.01, fused=True),
    "adam_capturable": lambda p: Adam(p, lr=0.01, fused=True, capturable=True),
    "sgd_fused": lambda p: SGD(p, lr=0.1, momentum=0.9, fused=True),
}
LOOPS = ["plain", "clipped", "clipped inside", "accumulated", "autocast"]


class Case(NamedTuple):
    """A training in which rank 1 overflows in the step ``overflow``."""

    inner: str
    loop: str = "plain"
    overflow: int = OVERFLOW
    period: int = PERIOD
    averages_state: bool = False


CASES = {f"{inner}, {loop}": Case(inner, loop) for inner, loop in product(INNER, LOOPS)} | {
    f"{inner}, in step {step}": Case(inner, overflow=step, period=3, averages_state=True)
    for inner, step in product(("sgd", "adam"), range(STEPS))
}


def train_step(
    model: nn.Module,
    optimizer: Optimizer,
    scaler: GradScaler,
    rank: int,
    step: int,
    loop: str = "plain",
    overflow: int = OVERFLOW,
) -> None:
    """One step of an ordinary AMP loop; rank 1 overflows once."""
    optimizer.zero_grad()
    for part in range(2 if loop == "accumulated" else 1):
        with torch.autocast("cpu", torch.bfloat16, enabled=loop == "autocast"):
            loss = loss_of(model, rank, 10 * step + part)
        scaler.scale(loss).backward()
    if rank == 1 and step == overflow:
        gradient = next(model.parameters()).grad
        assert gradient is not None
        gradient[0, 0] = torch.inf
    if loop.startswith("clipped"):
        inside = isinstance(optimizer, ConsensusOptimizer) and loop == "clipped inside"
        scaler.unscale_(optimizer.inner if inside else optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    scaler.step(optimizer)
    scaler.update()


def train_rank(rank: int, case: Case) -> dict[str, Any]:
    model = mlp()
    method = local_sgd(case.period, **({"state": "average"} if case.averages_state else {}))
    optimizer = ConsensusOptimizer(INNER[case.inner](model.parameters()), method, timeout=60)
    scaler, applied = GradScaler("cpu"), []
    for step in range(STEPS):
        train_step(model, optimizer, scaler, rank, step, case.loop, case.overflow)
        applied.append(optimizer.step_applied)
    left = product((optimizer, optimizer.inner), ("grad_scale", "found_inf"))
    return {
        "end": (flat(model), scaler.get_scale(), optimizer.inner.state_dict()),
        "applied": applied,
        "counts": (optimizer.clock, optimizer.rounds),
        "left by the scaler": [name for each, name in left if hasattr(each, name)],
    }


def train_each(rank: int, names: list[str]) -> dict[str, dict[str, Any]]:
    return {name: train_rank(rank, CASES[name]) for name in names}


def by_hand(case: Case) -> list[tuple[Tensor, float, dict[str, Any]]]:
    models = [mlp(), mlp()]
    optimizers = [INNER[case.inner](model.parameters()) for model in models]
    workers = list(zip(models, optimizers, [GradScaler("cpu"), GradScaler("cpu")], strict=True))
    for step in range(STEPS):
        for rank, worker in enumerate(workers):
            train_step(*worker, rank, step, case.loop, case.overflow)
        if (step + 1) % case.period == 0:
            average_by_hand(models)
            if case.averages_state:
                average_state(models, optimizers)
    return [(flat(m), scaler.get_scale(), inner.state_dict()) for m, inner, scaler in workers]


def average_state(models: list[nn.Sequential], optimizers: list[Optimizer]) -> None:
    for pair in zip(*(model.parameters() for model in models), strict=True):
        kept = [optimizer.state[p] for optimizer, p in zip(optimizers, pair, strict=True)]
        for key in (key for key in kept[0] if key != "step"):
            mean = (kept[0][key] + kept[1][key]) / 2
            for each in kept:
                each[key].copy_(mean)


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, dict[str, Any]]]:
    return run_ranks(2, train_each, selected(request, CASES, "name"))


@pytest.mark.parametrize("name", CASES)
def test_R002_R004_R006_R007_an_overflow_skips_one_step_and_no_round_as_with_bare_optimizers(
    ranks: list[dict[str, dict[str, Any]]], name: str
) -> None:
    case = CASES[name]
    for rank, expected in enumerate(by_hand(case)):
        found = ranks[rank][name]
        assert found["counts"] == (STEPS, STEPS // case.period)
        assert found["applied"] == [(rank, step) != (1, case.overflow) for step in range(STEPS)]
        assert same(found["end"], expected)
        assert not found["left by the scaler"]


def test_R008_R010_an_overflow_in_the_first_step_lets_no_scheduler_warn_and_no_save_fail() -> None:
    model = mlp()
    wrapped = ConsensusOptimizer(SGD(model.parameters(), lr=0.1, momentum=0.9), local_sgd(1))
    scheduler = lr_scheduler.StepLR(wrapped, step_size=1, gamma=0.5)
    scaler = GradScaler("cpu")
    start = flat(model)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        train_step(model, wrapped, scaler, 1, OVERFLOW, "plain")
        scheduler.step()
    assert not wrapped.step_applied
    assert same(flat(model), start)
    saved = wrapped.state_dict()
    assert saved["state"] == {}
    wrapped.load_state_dict(saved)
    train_step(model, wrapped, scaler, 0, OVERFLOW, "plain")
    assert wrapped.step_applied
    assert wrapped.clock == 2


@pytest.mark.parametrize("name", INNER)
def test_step_hooks_see_the_gradients_that_those_of_the_bare_optimizer_see(name: str) -> None:
    seen = []
    for wrap in (False, True):
        model = mlp()
        optimizer: Any = INNER[name](model.parameters())
        if wrap:
            optimizer = ConsensusOptimizer(optimizer, dppf(period=PERIOD))
        norms: list[Tensor] = []
        clip = functools.partial(nn.utils.clip_grad_norm_, [*model.parameters()], 0.1)
        optimizer.register_step_pre_hook(lambda *_, clip=clip, norms=norms: norms.append(clip()))
        scaler = GradScaler("cpu")
        for step in range(STEPS):
            train_step(model, optimizer, scaler, 1, step, "plain", overflow=-1)
        seen.append((norms, flat(model)))
    assert same(*seen)


def run_out_of_memory(optimizer: Optimizer, *_: Any) -> None:
    if optimizer.param_groups[0]["step"] == 1:
        raise torch.OutOfMemoryError


def test_a_step_that_raises_leaves_nothing_that_would_spoil_the_next_one() -> None:
    ends = []
    for wrap in (False, True):
        model = mlp()
        inner = SGD(model.parameters(), lr=0.1)
        optimizer: Any = ConsensusOptimizer(inner, local_sgd(PERIOD)) if wrap else inner
        scaler = GradScaler("cpu")
        inner.register_step_pre_hook(run_out_of_memory)
        for step in range(STEPS):
            optimizer.param_groups[0]["step"] = step
            try:
                train_step(model, optimizer, scaler, 1, step, "plain", overflow=-1)
            except torch.OutOfMemoryError:
                scaler.update()
        ends.append(flat(model))
    assert same(*ends)


def test_a_scaled_step_without_any_gradient_is_one() -> None:
    optimizer = ConsensusOptimizer(SGD(mlp().parameters(), lr=0.1), local_sgd(PERIOD))
    scaler = GradScaler("cpu")
    scaler.scale(torch.ones(()))
    scaler.step(optimizer)
    assert optimizer.step_applied
    assert optimizer.clock == 1


@pytest.mark.parametrize("name", ["sgd", "adamw_fused"])
def test_a_scaler_that_steps_the_inner_optimizer_does_not_divide_gradients_twice(name: str) -> None:
    model, scaler = mlp(), GradScaler("cpu")
    inner = INNER[name](model.parameters())
    optimizer = ConsensusOptimizer(inner, local_sgd(PERIOD))
    scaler.scale(loss_of(model, 0, 0)).backward()
    scaler.unscale_(optimizer)
    start = flat(model)
    with pytest.raises(RuntimeError, match=r"write scaler.step\(optimizer\) with the Consensus"):
        scaler.step(inner)
    assert same(flat(model), start)


class Subclassed(GradScaler):
    def step(self, stepped: Any, *arguments: Any, **keywords: Any) -> Any:
        return super().step(stepped, *arguments, **keywords)


def step_with_decorated_scalers(rank: int) -> None:
    for decorator in torch.profiler.record_function("scaler"), torch.no_grad():
        GradScaler.step = decorator(GradScaler.step)  # type: ignore[method-assign]
        for kind in GradScaler, Subclassed, ShardedGradScaler:
            divide_gradients_once(kind)


def test_a_decorated_or_subclassed_scaler_divides_gradients_once() -> None:
    run_ranks(2, step_with_decorated_scalers)


def divide_gradients_once(kind: Any) -> None:
    ends = []
    for unscaled in "plain", "nothing", "inner", "wrapper":
        model, scaler = mlp(), kind("cpu")
        inner = SGD(model.parameters(), lr=0.1)
        optimizer = inner if unscaled == "plain" else ConsensusOptimizer(inner, local_sgd(PERIOD))
        scaler.scale(loss_of(model, 0, 0)).backward()
        if unscaled != "nothing":
            scaler.unscale_(inner if unscaled == "inner" else optimizer)
        scaler.step(optimizer)
        ends.append(flat(model))
    assert all(same(end, ends[0]) for end in ends)
    scaler.update()
    scaler.unscale_(optimizer)
    with pytest.raises(RuntimeError, match="gradients would be divided twice"):
        scaler.step(inner)


def stop_under_a_scaler(rank: int) -> list[tuple[int, Tensor]]:
    model, scaler, seen = mlp(), GradScaler("cpu"), []
    optimizer = ConsensusOptimizer(INNER["sgd"](model.parameters()), local_sgd(1), timeout=60)
    for _ in range(2):
        with optimizer.join("stop"):
            for step in range(3 + rank):
                train_step(model, optimizer, scaler, rank, step, overflow=-1)
        seen.append((optimizer.clock, flat(model)))
    return seen


def test_a_stop_leaves_nothing_of_the_scaler_that_would_spoil_the_next_epoch() -> None:
    models = [mlp(), mlp()]
    optimizers = [INNER["sgd"](model.parameters()) for model in models]
    outcomes = run_ranks(2, stop_under_a_scaler)
    for epoch in range(2):
        for step in range(3):
            for rank in range(2):
                train_step(
                    models[rank], optimizers[rank], GradScaler("cpu"), rank, step, "plain", -1
                )
            average_by_hand(models)
        for outcome in outcomes:
            assert outcome[epoch][0] == 3 * (epoch + 1)
            torch.testing.assert_close(outcome[epoch][1], flat(models[0]))
