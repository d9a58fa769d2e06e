"""GradScaler: each rank decides alone whether it overflowed, and no rank waits for ever (C4).

The oracle is two bare optimizers, each with a GradScaler of its own, averaged by hand.
"""

import functools
import warnings
from itertools import product
from typing import Any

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


def train_rank(rank: int, cases: list[Any]) -> dict[tuple[str, str], dict[str, Any]]:
    results = {}
    for name, loop in cases:
        make = INNER[name]
        model = mlp()
        optimizer = ConsensusOptimizer(make(model.parameters()), local_sgd(PERIOD), timeout=60)
        scaler, applied = GradScaler("cpu"), []
        for step in range(STEPS):
            train_step(model, optimizer, scaler, rank, step, loop)
            applied.append(optimizer.step_applied)
        results[name, loop] = {
            "parameters": flat(model),
            "scale": scaler.get_scale(),
            "applied": applied,
            "clock": optimizer.clock,
            "rounds": optimizer.rounds,
            "inner": optimizer.inner.state_dict(),
        }
    return results


def by_hand(name: str, loop: str) -> list[tuple[Tensor, float, dict[str, Any]]]:
    models = [mlp(), mlp()]
    optimizers = [INNER[name](model.parameters()) for model in models]
    scalers = [GradScaler("cpu"), GradScaler("cpu")]
    for step in range(STEPS):
        for rank in range(2):
            train_step(models[rank], optimizers[rank], scalers[rank], rank, step, loop)
        if step % PERIOD == PERIOD - 1:
            average_by_hand(models)
    return [
        (flat(model), scaler.get_scale(), optimizer.state_dict())
        for model, scaler, optimizer in zip(models, scalers, optimizers, strict=True)
    ]


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[tuple[str, str], dict[str, Any]]]:
    cases = selected(request, product(INNER, LOOPS), "name", "loop")
    return run_ranks(2, train_rank, cases)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("name", INNER)
def test_R002_R006_an_overflow_on_one_rank_skips_its_step_and_no_round(
    ranks: list[dict[tuple[str, str], dict[str, Any]]], name: str, loop: str
) -> None:
    for rank, outcome in enumerate(ranks):
        result = outcome[name, loop]
        assert (result["clock"], result["rounds"]) == (STEPS, STEPS // PERIOD)
        assert result["applied"] == [not (rank == 1 and s == OVERFLOW) for s in range(STEPS)]


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("name", INNER)
def test_R004_R007_gradients_are_unscaled_once_as_by_bare_optimizers_averaged_by_hand(
    ranks: list[dict[tuple[str, str], dict[str, Any]]], name: str, loop: str
) -> None:
    for outcome, (parameters, scale, state) in zip(ranks, by_hand(name, loop), strict=True):
        assert outcome[name, loop]["scale"] == scale
        assert same(outcome[name, loop]["parameters"], parameters)
        assert same(outcome[name, loop]["inner"], state)


@pytest.mark.parametrize("name", INNER)
def test_one_worker_under_a_scaler_is_the_bare_optimizer_bit_for_bit(name: str) -> None:
    bare_model, model = mlp(), mlp()
    bare = INNER[name](bare_model.parameters())
    wrapped = ConsensusOptimizer(INNER[name](model.parameters()), local_sgd(PERIOD))
    for trained, optimizer in ((bare_model, bare), (model, wrapped)):
        scaler = GradScaler("cpu")
        for step in range(STEPS):
            train_step(trained, optimizer, scaler, 1, step, "plain")
    assert same(flat(model), flat(bare_model))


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


def test_after_a_scaled_step_nothing_of_the_scaler_is_left_on_the_optimizers() -> None:
    model = mlp()
    wrapped = ConsensusOptimizer(AdamW(model.parameters(), fused=True), local_sgd(1))
    train_step(model, wrapped, GradScaler("cpu"), 0, 0, "plain")
    for optimizer in (wrapped, wrapped.inner):
        assert not hasattr(optimizer, "grad_scale")
        assert not hasattr(optimizer, "found_inf")


# ---------------------------------------------------------------------------- where in the period

WHERE: dict[str, Make] = {"sgd": INNER["sgd"], "adam": INNER["adam"]}


def overflow_anywhere(
    rank: int, cases: list[Any]
) -> dict[tuple[str, int], tuple[Tensor, dict[str, Any], int]]:
    outcomes = {}
    for name, overflow in cases:
        make = WHERE[name]
        model, scaler = mlp(), GradScaler("cpu")
        method = local_sgd(3, state="average")
        optimizer = ConsensusOptimizer(make(model.parameters()), method, timeout=60)
        for step in range(STEPS):
            train_step(model, optimizer, scaler, rank, step, overflow=overflow)
        outcomes[name, overflow] = flat(model), optimizer.inner.state_dict(), optimizer.rounds
    return outcomes


def anywhere_by_hand(name: str, overflow: int) -> list[tuple[Tensor, dict[str, Any]]]:
    models, scalers = [mlp(), mlp()], [GradScaler("cpu"), GradScaler("cpu")]
    optimizers = [WHERE[name](model.parameters()) for model in models]
    for step in range(STEPS):
        for rank in range(2):
            train_step(models[rank], optimizers[rank], scalers[rank], rank, step, overflow=overflow)
        if step % 3 == 2:
            average_by_hand(models)
            average_state(models, optimizers)
    return [(flat(m), o.state_dict()) for m, o in zip(models, optimizers, strict=True)]


def average_state(models: list[nn.Sequential], optimizers: list[Optimizer]) -> None:
    for pair in zip(*(model.parameters() for model in models), strict=True):
        kept = [optimizer.state[p] for optimizer, p in zip(optimizers, pair, strict=True)]
        for key in (key for key in kept[0] if key != "step"):
            mean = (kept[0][key] + kept[1][key]) / 2
            for each in kept:
                each[key].copy_(mean)


@pytest.fixture(scope="module")
def anywhere(
    request: pytest.FixtureRequest,
) -> list[dict[tuple[str, int], tuple[Tensor, dict[str, Any], int]]]:
    cases = selected(request, product(WHERE, range(STEPS)), "name", "overflow")
    return run_ranks(2, overflow_anywhere, cases)


@pytest.mark.parametrize("overflow", range(STEPS))
@pytest.mark.parametrize("name", WHERE)
def test_R002_an_overflow_at_any_point_of_the_period_costs_that_step_alone(
    anywhere: list[dict[tuple[str, int], tuple[Tensor, dict[str, Any], int]]],
    name: str,
    overflow: int,
) -> None:
    for outcome, (parameters, state) in zip(
        anywhere, anywhere_by_hand(name, overflow), strict=True
    ):
        assert same(outcome[name, overflow][0], parameters)
        assert same(outcome[name, overflow][1], state)
        assert outcome[name, overflow][2] == 2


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
