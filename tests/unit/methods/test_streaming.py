"""The recommended recipe, against plain loops."""

import copy
import pickle
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW

from consensus_opt import ConsensusOptimizer, Method, StackedTransport, streaming
from tests.support.as_named import as_named
from tests.support.problems import random_rows, same
from tests.support.thoroughness import crossed

N, SIZES = 4, [700, 3, 0, 297]
START, TARGETS = random_rows(1, 1000).repeat(N, 1), random_rows(N, 1000, seed=1)
RATES = [0.02, 0.04, 0.08, 0.06, 0.05, 0.04, 0.03, 0.02, 0.01, 0.005, 0.0]
TRANSLATED = [0.02, 0.04, 0.08, 0.08, 0.08, 0.08, 0.06, 0.04, 0.02, 0.01, 0.0]
GIVEN = {"betas": (0.9, 0.9**4), "weight_decay": 0.2}
ADAMW = partial(AdamW, **GIVEN)
exact = partial(streaming, compress=None)


class Unknown(AdamW):
    """An optimizer of somebody else."""


@pytest.fixture(autouse=True)
def keeps_streaming() -> Iterator[None]:
    """Each worker has a target of its own."""
    with as_named():
        yield


def start(method: Method, inner: Any = ADAMW, rows: Tensor = START) -> ConsensusOptimizer:
    parameters = [nn.Parameter(each.clone()) for each in rows.split(SIZES, 1)]
    transport = StackedTransport(len(rows))
    return ConsensusOptimizer(inner(parameters), method, transport=transport, broadcast=False)


def values(optimizer: ConsensusOptimizer) -> Tensor:
    return torch.cat(optimizer.param_groups[0]["params"], 1).detach()


def train(optimizer: ConsensusOptimizer, until: int | None = None, visit: Any = None) -> Tensor:
    for lr in RATES[optimizer.clock : until]:
        (group,) = optimizer.param_groups
        group["lr"] = lr
        for p, target in zip(group["params"], TARGETS.split(SIZES, 1), strict=True):
            p.grad = p.detach() - target[: len(p)]
        optimizer.step()
        assert group["lr"] == lr
        if visit:
            visit(optimizer)
    return values(optimizer)


def plain(inner: Any, rates: list[float], period: int = 2, limit: float = torch.inf) -> Tensor:
    x, sent = START.clone(), START
    optimizer = inner([x])
    for step, lr in enumerate(rates):
        optimizer.param_groups[0]["lr"], x.grad = lr, x - TARGETS
        part = slice(1000 * (step % period) // period, 1000 * (step % period + 1) // period)
        x[:, part] += 1.5 * (sent.mean(0) - sent)[:, part]
        optimizer.step()
        sent = x.clone()
        x.clamp_(-limit, limit)
    return x


@pytest.mark.parametrize("period", [1, 3, 4, 2000])
def test_parts_take_turns(period: int) -> None:
    sgd = partial(SGD, momentum=0.9, weight_decay=0.1)
    torch.testing.assert_close(train(start(exact(period), sgd)), plain(sgd, RATES, period))


@pytest.mark.parametrize(
    ("inner", "settings", "rates"),
    [
        (ADAMW, {"betas": (0.9, 0.9), "weight_decay": 0.1}, TRANSLATED),
        (partial(ADAMW, fused=True), {"betas": (0.9, 0.9), "weight_decay": 0.1}, TRANSLATED),
        (partial(Adam, **GIVEN), {"betas": (0.9, 0.9)}, TRANSLATED),
        (partial(Adam, betas=(0.9, 0.99)), {"betas": (0.9, 0.995)}, TRANSLATED),
        (Adam, {}, TRANSLATED),
        (partial(Unknown, **GIVEN), {"betas": (0.9, 0.9), "weight_decay": 0.1}, TRANSLATED),
        (partial(SGD, momentum=0.9, weight_decay=0.2), {}, RATES),
    ],
)
def test_an_adaptive_optimizer_is_translated_and_says_so_once(
    inner: Any, settings: dict[str, Any], rates: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "consensus_opt")
    found = train(start(exact(), inner))
    torch.testing.assert_close(found, plain(partial(inner, **settings), rates), atol=1e-4, rtol=0)
    in_steps = "".join(each for each in caplog.messages if "In step" in each)
    assert in_steps.count("changed lr") == (rates is TRANSLATED)
    assert in_steps.count("weight_decay from 0.2 to 0.1") == ("weight_decay" in settings)


def test_settings_stay_when_asked_and_for_one_worker() -> None:
    found = train(start(exact(translate=False)))
    torch.testing.assert_close(found, plain(ADAMW, RATES), atol=1e-4, rtol=0)
    assert same(train(start(streaming(), rows=START[:1])), train(start(Method(), rows=START[:1])))


def test_a_step_that_raises_leaves_the_given_settings() -> None:
    optimizer = start(streaming())
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    assert GIVEN.items() <= optimizer.state_dict()["param_groups"][0].items()


def evaluate(optimizer: ConsensusOptimizer) -> None:
    with torch.inference_mode():
        optimizer.eval()
        optimizer.train()


@pytest.mark.slow
@pytest.mark.parametrize(("compress", "visit"), crossed(["fp16", None, "int8"], [evaluate, None]))
def test_evaluating_and_resuming_change_no_bit(compress: str | None, visit: Any) -> None:
    method = streaming(compress=compress)
    expected = train(start(method))
    for stop in range(1, len(RATES)):
        rows = train(first := start(method), stop, visit)
        second, twin = start(method, rows=rows), pickle.loads(pickle.dumps(first))
        second.load_state_dict(copy.deepcopy(first.state_dict()))
        twin.connect(StackedTransport(N))
        assert all(same(train(each), expected) for each in (first, second, twin)), stop


def test_compressed_parts_stay_near_whole_ones() -> None:
    whole, small = (train(start(streaming(compress=kind), SGD)) for kind in (None, "int8"))
    assert 0 < (small - whole).norm() < 0.03 * (whole - START).norm()


@pytest.mark.parametrize("in_place", [True, False])
def test_weights_may_be_written_between_steps(in_place: bool) -> None:
    @torch.no_grad()
    def clip(optimizer: ConsensusOptimizer) -> None:
        for p in optimizer.param_groups[0]["params"]:
            p.data = p.clamp_(-1, 1) if in_place else p.clamp(-1, 1)

    found = train(start(exact(), SGD), visit=clip)
    torch.testing.assert_close(found, plain(SGD, RATES, limit=1))


@pytest.mark.parametrize("way", ["once", "and back", "in every step"])
def test_loaded_weights_lose_the_round_in_flight_unless_that_would_end_all_rounds(way: str) -> None:
    model = nn.ParameterList(each.clone() for each in START.split(SIZES, 1))
    first, transport = copy.deepcopy(model.state_dict()), StackedTransport(N)
    optimizer = ConsensusOptimizer(SGD(model), exact(), model=model, transport=transport)

    def load(_: Any) -> None:
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict(first)
        if way == "and back":
            model.load_state_dict(own)

    if way == "once":
        load(train(optimizer, len(RATES) - 1))
        assert same(train(optimizer), START)  # the last rate is 0
    else:
        train(optimizer, visit=load)
        assert optimizer.rounds == len(RATES) - (way == "in every step")


def test_a_rate_that_a_closure_sets_stays() -> None:
    optimizer = start(exact())
    optimizer.step(lambda: optimizer.param_groups[0].update(lr=0.5))
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_half_precision_loses_no_small_step() -> None:
    optimizer = start(streaming(), partial(SGD, lr=1e-5))
    for p, gradient in zip(
        optimizer.param_groups[0]["params"], TARGETS.split(SIZES, 1), strict=True
    ):
        p.grad = gradient
    for _ in range(100):
        optimizer.step()
    way = -100 * 1e-5 * TARGETS.mean(0)
    assert ((values(optimizer) - START).mean(0) - way).norm() < 0.01 * way.norm()
    assert optimizer.consensus_distance() < 2**-11 * START[0].norm()


def test_a_layer_that_is_frozen_later_comes_together_and_then_stays() -> None:
    train(optimizer := start(streaming()), 3)
    optimizer.zero_grad()
    frozen = optimizer.param_groups[0]["params"][0].requires_grad_(False)
    seen = [frozen.clone()]
    for _ in range(20):
        optimizer.step()
        seen.append(frozen.clone())
    assert frozen.std(0).norm() < 0.05 * seen[0].std(0).norm()
    assert all(same(each, frozen.data) for each in seen[16:])


@pytest.mark.slow
@pytest.mark.parametrize("fused", [False, True])
def test_settings_are_translated_under_a_scaler_and_in_a_compiled_step(fused: bool) -> None:
    scaled, compiled, eager = (start(exact(), partial(ADAMW, fused=fused)) for _ in range(3))
    scaler = torch.amp.GradScaler("cpu")
    step = compiled.step if fused else torch.compile(compiled.step, backend="eager")
    for _ in range(4):
        for each in (scaled, compiled, eager):
            each.zero_grad()
            loss = (torch.cat(each.param_groups[0]["params"], 1) - TARGETS).square().sum()
            (scaler.scale(loss) if each is scaled else loss).backward()
        scaler.step(scaled)
        scaler.update()
        step()
        eager.step()
    torch.testing.assert_close([values(scaled), values(compiled)], 2 * [values(eager)])
    assert GIVEN.items() <= compiled.param_groups[0].items()
