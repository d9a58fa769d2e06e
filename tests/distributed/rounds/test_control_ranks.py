"""Control of the consensus distance on ranks: all decide alike."""

import math
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call

from consensus_opt import (
    ConsensusOptimizer,
    GradientNorm,
    KeepBelow,
    Method,
    RoundRecord,
    StackedTransport,
    consensus_control,
    gossip_sgd,
)
from consensus_opt.methods.control import Measure, Outcome
from tests.support.control_runs import ALWAYS
from tests.support.harness import run_ranks
from tests.support.problems import batch, loss_of, mlp
from tests.support.shared_jobs import selected


@dataclass(frozen=True)
class Watching(KeepBelow):
    """Keeps what it compares with the limit after one exchange."""

    uppers: list[float] = field(default_factory=list, repr=False, compare=False)

    def decide(
        self, step: int, total: int | None, measure: Measure, memory: dict[str, float]
    ) -> Outcome:
        forecast = measure(self.meter)
        now, after = next(forecast), next(forecast)
        self.uppers.append(after.upper)
        return super().decide(step, total, lambda _: chain([now, after], forecast), memory)


def sgd(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.3, momentum=0.9)


def one_step(rank: int, method: Method) -> list[RoundRecord]:
    model, records = mlp(), []
    optimizer = ConsensusOptimizer(
        sgd(model.parameters()), method, telemetry=records.append, timeout=30
    )
    loss_of(model, rank, 0).backward()
    optimizer.step()
    return records


def at_the_threshold(rank: int) -> dict[str, Any]:
    watching = Watching(math.inf, ALWAYS)
    one_step(rank, replace(gossip_sgd("ring"), control=watching))
    (upper,) = watching.uppers
    found: dict[str, Any] = {"upper": upper}
    limits = {"equal": upper, "just below": math.nextafter(upper, 0), "above": 2 * upper}
    for name, limit in limits.items():
        method = consensus_control("ring", limit, during=ALWAYS, accelerated=False)
        (record,) = one_step(rank, method)
        found[name] = record.exchanges
    return found


def test_R128_at_a_threshold_equal_to_the_measurement_all_ranks_decide_alike() -> None:
    ranks = run_ranks(4, at_the_threshold)
    assert all(found == ranks[0] for found in ranks)
    assert ranks[0]["upper"] > 0
    assert [ranks[0][name] for name in ("equal", "above", "just below")] == [1, 1, 2]


STEPS = 20
METHODS = {
    "constant": consensus_control("ring", 0.08, during=(0.0, 0.7)),
    "plain": consensus_control("ring", 0.08, during=ALWAYS, accelerated=False, max_exchanges=6),
    "gradient": consensus_control("ring", GradientNorm(0.05, 0.9), during=(0.1, 0.9)),
    "seldom": consensus_control(
        "ring", GradientNorm(0.1, 0.9), during=ALWAYS, period=3, accelerated=False
    ),
    "changing": consensus_control("one_peer_exponential", 0.2, during=ALWAYS),
}


def train_rank(rank: int, name: str) -> tuple[Tensor, list[RoundRecord]]:
    model, records = mlp(), []
    optimizer = ConsensusOptimizer(
        sgd(model.parameters()),
        METHODS[name],
        total_steps=STEPS,
        telemetry=records.append,
        timeout=30,
    )
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()]), records


def train_all(rank: int, names: list[str]) -> dict[str, tuple[Tensor, list[RoundRecord]]]:
    return {name: train_rank(rank, name) for name in names}


def train_stacked(name: str, n: int) -> tuple[Tensor, list[RoundRecord]]:
    model, records = mlp(), []
    rows = torch.cat([p.detach().flatten() for p in model.parameters()]).repeat(n, 1)
    flat = nn.Parameter(rows)
    optimizer = ConsensusOptimizer(
        sgd([flat]),
        METHODS[name],
        transport=StackedTransport(n),
        total_steps=STEPS,
        telemetry=records.append,
    )
    shapes = [(key, p.shape, p.numel()) for key, p in model.named_parameters()]
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(n):
            pieces = flat[rank].split([size for _, _, size in shapes])
            weights = {
                key: piece.view(shape)
                for (key, shape, _), piece in zip(shapes, pieces, strict=True)
            }
            x, y = batch(rank, step)
            nn.functional.cross_entropy(functional_call(model, weights, x), y).backward()
        optimizer.step()
    return flat.detach(), records


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[Tensor, list[RoundRecord]]]]:
    names = selected(request, METHODS, "name")
    return run_ranks(4, train_all, names, timeout=120)


@pytest.mark.parametrize("name", METHODS)
def test_four_processes_decide_on_the_same_bits_and_as_four_stacked_workers(
    ranks: list[dict[str, tuple[Tensor, list[RoundRecord]]]], name: str
) -> None:
    parameters, records = train_stacked(name, 4)
    decisions = [(r.step, r.exchanges) for r in records]
    assert len({exchanges for _, exchanges in decisions}) > 1, "there was something to decide"
    for rank, found in enumerate(ranks):
        row, log = found[name]
        assert [(r.step, r.exchanges) for r in log] == decisions
        for ours, theirs in zip(log, records, strict=True):
            assert ours.distance_source == theirs.distance_source
            for mine, other in (
                (ours.distance, theirs.distance),
                (ours.target, theirs.target),
            ):
                assert mine == (None if other is None else pytest.approx(other, rel=1e-4))
        torch.testing.assert_close(row, parameters[rank], rtol=1e-5, atol=1e-6)
    logs = [[(r.distance, r.target, r.exchanges) for r in found[name][1]] for found in ranks]
    assert all(log == logs[0] for log in logs)
