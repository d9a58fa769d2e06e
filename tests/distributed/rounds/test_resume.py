"""Training that was stopped at any step and resumed in new processes gives the same bits (C8)."""

import io
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import SGD, Adam

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    consensus_control,
    dppf,
    gossip_sgd,
    local_sgd,
    post_local,
    quadratic_sync,
    slowmo,
    streaming,
)
from consensus_opt.methods.schedules import Linear
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, same, train
from tests.support.thoroughness import LONG

RANKS, STEPS = 3, 12
METHODS: dict[str, Method] = {
    "local_sgd": local_sgd(5),
    "quadratic_sync": quadratic_sync(0.21, min_period=2),
    "one_peer": gossip_sgd("one_peer_exponential", period=2),
    "base": gossip_sgd("base2", period=3, exchanges=2),
    "dppf": dppf(alpha=0.2, lam=0.3, period=4),
    "dppf_ring": dppf(alpha=0.2, lam=Linear(0.3), period=3, topology="ring"),
    "warm_up": post_local(until=4, period=3),
    "control": consensus_control("star", during=(0.0, 0.7), max_exchanges=4, period=2),
    "momentum": gossip_sgd("ring", period=2, state="quasi_global"),
    "int8_on_its_way": gossip_sgd("ring", overlap=True, compress="int8"),
    "bf16_on_its_way": local_sgd(4, delay=3, compress="bf16"),
    "control_on_its_way": consensus_control("ring", during=(0.0, 0.7), overlap=True),
    "outer_on_its_way": slowmo(4, delay=2),
    "int8_twice_on_its_way": gossip_sgd("star", exchanges=2, overlap=True, compress="int8"),
    "parts": streaming(3, compress="int8"),
    "variates": local_sgd(4, state="control_variates"),
}


def wrap(model: nn.Module, name: str) -> ConsensusOptimizer:
    if name in ("one_peer", "parts"):
        inner: torch.optim.Optimizer = Adam(model.parameters(), lr=0.01)
    else:
        inner = SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=True)
    return ConsensusOptimizer(inner, METHODS[name], total_steps=STEPS, timeout=60)


def saved(model: nn.Module, optimizer: ConsensusOptimizer) -> bytes:
    file = io.BytesIO()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
    return file.getvalue()


def train_and_save(rank: int) -> dict[str, tuple[Tensor, list[bytes]]]:
    """All parameters at the end, and a checkpoint after each step."""
    results = {}
    for name in METHODS:
        model = mlp(seed=rank)
        optimizer = wrap(model, name)
        checkpoints = []
        for step in range(STEPS):
            train(model, optimizer, [step], rank)
            checkpoints.append(saved(model, optimizer))
        results[name] = flat(model), checkpoints
    return results


def resume_each(rank: int, ranks: list[dict[str, Any]], stops: list[int]) -> dict[str, list[Any]]:
    results: dict[str, list[Any]] = {}
    for name in METHODS:
        results[name] = []
        for stop in stops:
            data = torch.load(io.BytesIO(ranks[rank][name][1][stop - 1]), weights_only=True)
            model = mlp(seed=99)
            optimizer = wrap(model, name)
            model.load_state_dict(data["model"])
            optimizer.load_state_dict(data["optimizer"])
            train(model, optimizer, range(stop, STEPS), rank)
            results[name].append((flat(model), optimizer.state_dict()))
    return results


@pytest.fixture(scope="module")
def whole() -> list[dict[str, tuple[Tensor, list[bytes]]]]:
    return run_ranks(RANKS, train_and_save)


@pytest.mark.parametrize("stops", [[1, 7, 8], [9, 10, 11], *[[2, 3, 4, 5, 6]] * LONG], ids=str)
def test_R052_R064_a_run_that_was_stopped_at_any_step_ends_with_the_same_bits(
    whole: list[dict[str, tuple[Tensor, list[bytes]]]], stops: list[int]
) -> None:
    """Five stops in a row meet each phase of each period."""
    outcomes = run_ranks(RANKS, resume_each, whole, stops)
    for rank, outcome in enumerate(outcomes):
        for name in METHODS:
            expected, checkpoints = whole[rank][name]
            last = torch.load(io.BytesIO(checkpoints[-1]), weights_only=True)["optimizer"]
            for stop, (parameters, state) in zip(stops, outcome[name], strict=True):
                assert same(parameters, expected), f"{name}, stopped at {stop}"
                assert same(state, last), f"{name}, stopped at {stop}"


def load_later_on_rank_1(rank: int, name: str, ranks: list[dict[str, Any]]) -> tuple[Any, ...]:
    """All ranks restart, rank 1 from a checkpoint that is two rounds older than the others'."""
    stop = 4 if rank == 1 else 8
    data = torch.load(io.BytesIO(ranks[rank][name][1][stop - 1]), weights_only=True)
    model = mlp()
    optimizer = wrap(model, name)
    model.load_state_dict(data["model"])
    optimizer.load_state_dict(data["optimizer"])
    while optimizer.clock < 14:
        train(model, optimizer, [optimizer.clock], rank)
    optimizer.synchronize()
    state = optimizer.state_dict()["consensus"]
    return tuple(state[key] for key in ("clock", "exchanges", "period")), flat(model)


@pytest.mark.parametrize("name", ["local_sgd", "one_peer"])
def test_R062_R063_a_rank_that_restarts_from_an_older_state_joins_the_others(
    whole: list[dict[str, tuple[Tensor, list[bytes]]]], name: str
) -> None:
    outcomes = run_ranks(RANKS, load_later_on_rank_1, name, whole)
    for outcome in outcomes:
        assert same(outcome, outcomes[0])


def change_the_period(rank: int) -> list[int]:
    steps: list[int] = []
    model = mlp()
    optimizer = ConsensusOptimizer(SGD(model.parameters()), local_sgd(4), timeout=60)
    for _ in range(5):
        optimizer.step()
    other = ConsensusOptimizer(
        SGD(model.parameters()),
        local_sgd(3),
        timeout=60,
        telemetry=lambda record: steps.append(record.step),
    )
    other.load_state_dict(optimizer.state_dict())
    for _ in range(5):
        other.step()
    return steps


def resume_all_from_rank_0(rank: int) -> dict[str, float]:
    """Quadratic losses with other minima on each rank; how far the mean ends from that of all."""
    results = {}
    for method in (gossip_sgd("ring", 4, compress="int8"), local_sgd(4, state="control_variates")):
        layer, state = nn.Parameter(torch.tensor([5.0])), None
        for steps in (22, 200):
            optimizer = ConsensusOptimizer(SGD([layer], lr=0.05), method, timeout=60)
            if state is not None:
                optimizer.load_state_dict(state)
            for _ in range(steps):
                layer.grad = layer.detach() - 2.0 * rank
                optimizer.step()
            states: list[Any] = [None] * dist.get_world_size()
            dist.all_gather_object(states, optimizer.state_dict())
            state = states[0]
        results[str(method)] = optimizer.mean_of(layer.item()) - optimizer.mean_of(2.0 * rank)
    return results


def test_all_ranks_may_resume_from_the_state_of_rank_0() -> None:
    for outcome in run_ranks(2, resume_all_from_rank_0):
        assert outcome == {name: pytest.approx(0.0, abs=0.01) for name in outcome}


def test_another_period_starts_from_the_saved_clock() -> None:
    assert run_ranks(2, change_the_period) == [[6, 9], [6, 9]]


def test_a_state_of_a_newer_release_is_refused_with_what_to_do() -> None:
    optimizer = ConsensusOptimizer(SGD(mlp().parameters()), local_sgd(4))
    state = optimizer.state_dict()
    state["consensus"]["version"] += 1
    with pytest.raises(
        ValueError, match=r"version \d+, and this release reads version \d+; install"
    ):
        optimizer.load_state_dict(state)


def load_before_the_wrap(rank: int, stop: int | None) -> tuple[int, Tensor]:
    """As most scripts resume: the bare optimizer is loaded first, and wrapped afterwards."""
    model = mlp()
    optimizer = wrap(model, "warm_up")
    for step in range(STEPS):
        if step == stop:
            data = torch.load(io.BytesIO(saved(model, optimizer)), weights_only=True)
            model = mlp()
            model.load_state_dict(data["model"])
            inner = SGD(model.parameters(), lr=0.1)
            inner.load_state_dict(data["optimizer"])
            method = METHODS["warm_up"]
            optimizer = ConsensusOptimizer(inner, method, total_steps=STEPS, broadcast=False)
        train(model, optimizer, [step], rank)
    return optimizer.rounds, flat(model)


def test_the_clock_goes_on_where_an_optimizer_is_loaded_before_it_is_wrapped() -> None:
    whole, resumed = (run_ranks(2, load_before_the_wrap, stop) for stop in (None, 6))
    assert same(whole, resumed)
    assert whole[0][0] == 6
