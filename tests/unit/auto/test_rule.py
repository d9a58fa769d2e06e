"""The rule: which method suits a link, an optimizer and the gap that the user accepts."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from pytorch_optimizer import LARS, Lion
from torch import optim

from consensus_opt._auto import optimizers, rule
from consensus_opt._auto.estimates import Cluster
from consensus_opt.cli.advice import advise
from consensus_opt.integrations.from_json import as_method
from consensus_opt.methods._auto import MAX_GAP

PARAMS = 100_000_000
EXACT, FOUR_BITS = "quantized_gradients(bits=32)", "quantized_gradients()"
DEFAULT = "controlled_streaming(exact_mean=False, delay=1)"
NEVER_BLOCKING = "controlled_streaming(max_exchanges=0, exact_mean=False, delay=1)"
WITHIN_BUDGET = NEVER_BLOCKING.replace("=0,", '=0, max_bytes="link", min_share=0.5,')
LOW_RANK = (
    'controlled_streaming(compress="low_rank", max_bytes="link", min_share={}, exact_mean=False)'
)


def cluster(link: float, nodes: int = 2, latency: float = 0.0) -> Cluster:
    """A step takes one second."""
    bandwidth = 4 * PARAMS / link
    return Cluster(nodes, 1, bandwidth, latency, flow=bandwidth)


def verdict(where: Cluster, kind: str = "Adam", risk: str = "", gap: float = MAX_GAP) -> Any:
    return rule.decide(where, rule.Workload(PARAMS, 1.0, kind, risk), gap, rule.suits_auto)


def call(*arguments: Any, **keywords: Any) -> str:
    return rule.call_of(verdict(*arguments, **keywords).best)[1]


@pytest.mark.parametrize(
    ("link", "nodes", "kind", "expected"),
    [
        (0.5, 2, "Adam", EXACT),
        (3, 2, "Adam", FOUR_BITS),
        (8, 2, "Adam", DEFAULT),
        (20, 2, "Adam", NEVER_BLOCKING),
        (20, 2, "SGD", NEVER_BLOCKING),
        (28, 2, "Adam", WITHIN_BUDGET),
        (28, 2, "SGD", NEVER_BLOCKING),
        (10, 4, "Adam", DEFAULT),
        (300, 2, "Adam", LOW_RANK.format(0.0625)),
        (300, 4, "Adam", LOW_RANK.format(0.177)),
        (300, 16, "Adam", DEFAULT),
        (300, 2, "SGD", LOW_RANK.format(0.0625)),
        (300, 4, "SGD", DEFAULT),
    ],
)
def test_a_slower_link_gets_a_thriftier_method(
    link: float, nodes: int, kind: str, expected: str
) -> None:
    assert call(cluster(link, nodes), kind) == expected


@pytest.mark.parametrize(
    ("params", "step", "kind", "link", "expected"),
    [
        (300_000, 0.01, "Adam", 0.5, EXACT),
        (300_000, 0.01, "Adam", 3, FOUR_BITS),
        (120_000, 0.008, "Adam", 14, WITHIN_BUDGET),
        (23_500_000, 1.2, "SGD", 0.5, EXACT),
        (23_500_000, 0.6, "SGD", 3, DEFAULT),
        (86_000_000, 1.9, "Adam", 0.5, DEFAULT),
    ],
)
def test_on_cpus_a_large_model_streams_sooner_because_gradients_take_the_cores(
    params: int, step: float, kind: str, link: float, expected: str
) -> None:
    bandwidth = 4 * params / link / step
    cpus = Cluster(2, 1, bandwidth, 0.0, flow=bandwidth, on_cpus=True)
    found = rule.decide(cpus, rule.Workload(params, step, kind), MAX_GAP, rule.suits_auto)
    assert rule.call_of(found.best)[1] == expected


def test_only_a_cpu_deducts_its_work_on_the_gradients_from_the_measured_step() -> None:
    gpus = cluster(1)
    cpus = replace(gpus, on_cpus=True)
    assert gpus.bare_step(PARAMS, 2.0, is_quantized=True) == 2.0
    assert cpus.bare_step(PARAMS, 2.0, is_quantized=False) == pytest.approx(1.68)
    assert cpus.bare_step(PARAMS, 2.0, is_quantized=True) == pytest.approx(1.3)
    assert cpus.bare_step(PARAMS, 0.5, is_quantized=True) == 0.25


@pytest.mark.parametrize("gap", [0, MAX_GAP, 0.1, math.inf])
@pytest.mark.parametrize("kind", ["Adam", "SGD", "Muon"])
def test_no_choice_exceeds_the_gap_and_its_call_repeats_it(kind: str, gap: float) -> None:
    for link in 0.1, 1, 10, 30, 100, 1000:
        for where in cluster(link), cluster(link, 8), cluster(link, latency=1.5):
            best = verdict(where, kind, gap=gap).best
            assert best.counted_gap <= gap
            for max_bytes in None, best.budget:
                method, text = rule.call_of(best, max_bytes)
                assert as_method(text) == method


@pytest.mark.parametrize(
    "risk", [name for name, risk in optimizers.RISKS.items() if 0 < risk.gap < math.inf]
)
def test_a_risk_keeps_the_workers_identical_until_the_user_accepts_it(risk: str) -> None:
    found = verdict(cluster(100), risk=risk)
    assert rule.call_of(found.best)[1] == FOUR_BITS
    assert found.larger_gap == optimizers.RISKS[risk].gap
    accepted = verdict(cluster(100), risk=risk, gap=found.larger_gap).best
    assert accepted.tolerance is not None
    assert found.saving == pytest.approx(1 - accepted.seconds / found.best.seconds)


def test_no_gap_allows_local_steps_in_a_job_that_cannot_take_them() -> None:
    found = verdict(cluster(100), risk="route", gap=math.inf)
    assert (rule.call_of(found.best)[1], found.faster) == (FOUR_BITS, None)


def test_no_saving_is_named_where_nothing_waits() -> None:
    assert verdict(cluster(0.5), risk="data").faster is None
    assert verdict(cluster(100)).faster is None


def test_a_long_round_trip_takes_long_rounds_only_at_a_larger_gap() -> None:
    found = verdict(cluster(100, latency=1.5))
    assert "round_trip" not in found.best.arguments
    assert found.faster.arguments["round_trip"] > 1


@pytest.mark.parametrize("link", [3, 15, 50, 300])
@pytest.mark.parametrize("name", ["adam", "sgd", "muon", "lion", "lars"])
def test_plan_recommends_what_auto_chooses(link: float, name: str) -> None:
    risk = optimizers.risk_by_name(name, 2)
    best = verdict(cluster(link), optimizers.kind_by_name(name), risk).best
    assert f"Use {best.name}:" in " ".join(advise(cluster(link), PARAMS, 1.0, name).split())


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
