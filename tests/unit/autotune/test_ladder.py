"""Which methods accuracy allows, and which of them arithmetic alone chooses."""

import math
from functools import partial
from typing import Any

import pytest
import torch
from pytorch_optimizer import LARS, Lion
from torch import optim

from consensus_opt import controlled_streaming
from consensus_opt.autotune import ladder, optimizers
from consensus_opt.autotune.ladder import EXACT, OVERLAP, QUANTIZED, STREAMING, Job, Link
from consensus_opt.methods.auto import MAX_GAP

PARAMS = 100_000_000
BUDGET, LOW_RANK = "a budget", "low rank"


def local_steps(job: Job, *arguments: float) -> list[str]:
    exact, quantized, *others = (rung.name for rung in ladder.rungs(job, *arguments))
    assert (exact, quantized) == (EXACT, QUANTIZED)
    return others


@pytest.mark.parametrize(
    ("job", "names"),
    [
        (Job(PARAMS, 2), [STREAMING, OVERLAP, BUDGET, LOW_RANK]),
        (Job(PARAMS, 2, "SGD"), [STREAMING, OVERLAP, LOW_RANK]),
        (Job(PARAMS, 2, "Muon"), [STREAMING, OVERLAP]),
        (Job(PARAMS, 4), [STREAMING, LOW_RANK]),
        (Job(PARAMS, 4, "SGD"), [STREAMING]),
        (Job(PARAMS, 16), [STREAMING]),
        (Job(10_000, 2), [STREAMING, OVERLAP, BUDGET]),
        (Job(PARAMS, 2, has_matrices=False), [STREAMING, OVERLAP, BUDGET]),
        (Job(PARAMS, 2, risk="overlap"), [STREAMING, LOW_RANK]),
        (Job(PARAMS, 2, room=1.5), [STREAMING, OVERLAP, BUDGET]),
        (Job(PARAMS, 2, room=1.0), []),
    ],
)
def test_the_ladder_has_what_the_benchmarks_vouch_for(job: Job, names: list[str]) -> None:
    assert local_steps(job) == names


@pytest.mark.parametrize(
    ("link", "workers", "kind", "expected"),
    [
        (0.5, 2, "Adam", EXACT),
        (3, 2, "Adam", QUANTIZED),
        (8, 2, "Adam", STREAMING),
        (20, 2, "Adam", OVERLAP),
        (40, 2, "Adam", BUDGET),
        (28, 2, "SGD", OVERLAP),
        (10, 4, "Adam", STREAMING),
        (300, 2, "Adam", LOW_RANK),
        (300, 2, "SGD", LOW_RANK),
        (300, 4, "SGD", STREAMING),
    ],
)
def test_without_a_clock_a_slower_link_gets_a_thriftier_method(
    link: float, workers: int, kind: str, expected: str
) -> None:
    rungs = ladder.rungs(Job(PARAMS, workers, kind))
    assert ladder.by_bounds(rungs, 1.0, Link(4 * PARAMS / link)).name == expected


@pytest.mark.parametrize(
    ("workers", "gap", "trust", "share"),
    [(2, 0.03, 1, 0.0625), (4, 0.03, 1, 0.177), (2, 0.03, 0.5, 0.125), (2, 0.015, 1, 0.125)],
)
def test_low_rank_gets_the_least_budget_that_keeps_the_gap(
    workers: int, gap: float, trust: float, share: float
) -> None:
    arguments = {"compress": "low_rank", "max_bytes": "link", "exact_mean": False}
    lowest = ladder.rungs(Job(PARAMS, workers), gap, trust)[-1]
    assert lowest.method == controlled_streaming(min_share=share, max_share=2 * share, **arguments)


@pytest.mark.parametrize(("hidden", "budget"), [(1e6, 828_125), (2e6, 1_600_000), (5e6, 1_656_250)])
def test_a_given_link_gets_its_budget_as_a_number(hidden: float, budget: int) -> None:
    lowest = ladder.rungs(Job(PARAMS, 2), hidden_bytes=hidden)[-1]
    arguments = {"compress": "low_rank", "max_bytes": budget, "exact_mean": False}
    assert lowest.method == controlled_streaming(**arguments)


@pytest.mark.parametrize("gap", [0, 0.01, MAX_GAP, 0.1, math.inf])
@pytest.mark.parametrize("kind", ["Adam", "SGD", "Muon"])
def test_no_rung_exceeds_the_gap(kind: str, gap: float) -> None:
    for workers in 2, 8:
        rungs = ladder.rungs(Job(PARAMS, workers, kind), gap)
        assert max(rung.gap for rung in rungs) <= gap
        assert len({rung.name for rung in rungs}) == len(rungs)
        assert ("a tolerance" in [rung.name for rung in rungs]) == (gap >= 0.1)


@pytest.mark.parametrize("risk", [name for name, risk in optimizers.RISKS.items() if risk.gap])
def test_a_risk_keeps_the_workers_identical_until_the_user_accepts_it(risk: str) -> None:
    job = Job(PARAMS, 2, risk=risk)
    gap = optimizers.RISKS[risk].gap
    assert local_steps(job) == []
    assert (STREAMING in local_steps(job, gap)) == (gap < math.inf)


def test_a_long_round_trip_takes_long_rounds_only_at_a_larger_gap() -> None:
    link = Link(4 * PARAMS / 100, latency=1.5)
    for gap, steps in (MAX_GAP, 1), (0.15, 2):
        best = ladder.by_bounds(ladder.rungs(Job(PARAMS, 2), gap), 1.0, link)
        assert best.method.round_trip == steps


class Renamed(optim.AdamW):
    pass


class Rewritten(optim.AdamW):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


@pytest.mark.parametrize(
    ("make", "kind", "risk"),
    [
        (optim.Adam, "Adam", ""),
        (optim.AdamW, "Adam", ""),
        (Renamed, "Adam", ""),
        (partial(optim.SGD, momentum=0.9), "SGD", ""),
        (Rewritten, "Muon", "optimizer"),
        (optim.Adagrad, "Muon", "optimizer"),
        (optim.NAdam, "Adam", "optimizer"),
        (Lion, "Muon", "optimizer"),
        (LARS, "Muon", "trust ratio"),
    ],
)
def test_the_benchmarks_vouch_only_for_some_optimizers(make: Any, kind: str, risk: str) -> None:
    optimizer = make([torch.zeros(4, 4, requires_grad=True)], lr=0.1)
    assert optimizers.examine(optimizer, workers=8) == (kind, risk)
    assert optimizers.examine(optimizer, workers=64)[1] == (risk or "workers")
