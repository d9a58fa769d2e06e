"""The summary's advice on a run that waits, from records that are written by formula."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from consensus_opt import controlled_streaming
from consensus_opt.rounds.monitoring import prices
from consensus_opt.rounds.monitoring.prices import Price
from consensus_opt.rounds.monitoring.run_log import RunLog
from consensus_opt.rounds.monitoring.waits import Waits
from tests.unit.cli.report.records import by_formula


@pytest.fixture(autouse=True)
def known_prices(monkeypatch: pytest.MonkeyPatch) -> None:
    for kind, steps in ("Adam", 1.1), ("Muon", 1.2), ("SGD", 3):
        table = {1: Price(0, 1, 0, 1, 1), 2: Price(0.1, steps, 0.25, 0, 0)}
        monkeypatch.setitem(prices.PRICES, kind, {2: table})


def counted(rounds: int = 100, arguments: Any = (), idle: float = 0.4, **fields: Any) -> Waits:
    """Rounds that compute for 0.4 s, and wait for ``idle`` seconds."""
    engine = SimpleNamespace(spell='"{}": {}'.format, is_adaptive=lambda: True)
    method, transport = controlled_streaming(**dict(arguments)), SimpleNamespace(size=2, rank=0)
    context, waits = SimpleNamespace(method=method, engine=engine, transport=transport), Waits()
    for record in by_formula(range(rounds), idle=idle):
        waits.add(replace(record, **fields), context)
    return waits


@pytest.mark.parametrize(
    ("optimizer", "cost"),
    [("AdamW", "10% more steps in our worst benchmark with Adam"), ("Own", "20% more steps")],
)
def test_much_waiting_gets_a_tolerance_with_its_cost(optimizer: str, cost: str) -> None:
    text = counted().advice(optimizer)
    assert text.startswith('Waiting for the link took 50% of the time. "tolerance": 2 should')
    assert cost in text


def test_a_tolerance_that_costs_more_steps_than_it_saves_is_not_advised() -> None:
    assert counted().advice("SGD") == ""


def test_rounds_that_outlast_their_steps_call_for_longer_steps() -> None:
    assert "gradient accumulation" in counted(is_awaited=False).advice("SGD")
    assert 'Otherwise "tolerance": 2' in counted(is_awaited=False).advice("Adam")


@pytest.mark.parametrize(
    "case",
    [
        {"rounds": 99},
        {"idle": 0.09},
        {"rank": None},  # simulated workers
        {"slowest_rank": 1, "slowest_step": 0.5},
        {"limit": "max_bytes=9"},
        {"arguments": {"target": 2}},
        {"arguments": {"share": 1}},
        {"arguments": {"tolerance": 2}},  # no higher one was measured
    ],
    ids=str,
)
def test_there_is_no_advice_without_a_reason(case: dict[str, Any]) -> None:
    assert counted(**case).advice("AdamW") == ""


def test_a_run_gets_the_advice_once(caplog: pytest.LogCaptureFixture) -> None:
    log = RunLog()
    log._waits, log._is_rank_0, log._steps, log._optimizer = counted(), True, 100, "Adam"
    for _ in range(2):
        log.note_mean_model()
    log.finish()
    levels = [each.levelname for each in caplog.records if "tolerance" in each.message]
    assert levels == ["INFO"]
