"""benchmarks.tolerances: its arithmetic, its table, and the figures that `plan` takes from it."""

import math
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.optim import AdamW

from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.quality.optimizers import Muon
from benchmarks.tolerances import prices, runs
from benchmarks.tolerances.__main__ import main
from benchmarks.tolerances.muon import MuonWithAdamW
from benchmarks.tolerances.tasks import OPTIMIZERS, TASKS
from tests.support.harness import run_ranks

KEPT = ROOT / "benchmarks" / "results" / "tolerances.json"
TASK = replace(LANGUAGE_MODEL, batch=4)


@pytest.mark.parametrize("steps", [0.8, 1.2, 3])
def test_the_extra_steps_follow_a_known_law(steps: float) -> None:
    own = {"task": "muon", "workers": 2}
    ddp = [{**own, "tolerance": None, "length": n, "loss": -math.log(n)} for n in runs.LENGTHS]
    rounds = (0.25, False), (0.75, False), (0.5, False), (2, True)
    sent = runs.traffic([SimpleNamespace(bits=bits, is_awaited=wait) for bits, wait in rounds])
    found = runs.price(ddp, {**own, "loss": math.log(steps), **sent})
    assert found == pytest.approx((max(0, math.log(steps)), max(1, steps), 0.5, 0.25, 2, 0))


def train_briefly(rank: int, file: Path) -> None:
    runs.make(file, [{**run, "length": 0.05} for run in [*runs.wanted(["muon"], 2)][4::2]])


def test_a_higher_tolerance_sends_less_on_real_ranks(tmp_path: Path) -> None:
    run_ranks(2, train_briefly, file := tmp_path / "runs.json", timeout=300)
    tight, loose = store.read(file)
    assert (tight["tolerance"], loose["tolerance"]) == (0.5, 3)
    assert tight["share"] > loose["share"] > 0


@pytest.mark.parametrize("kind", prices.PRICES)
@pytest.mark.parametrize("workers", prices.WORKERS)
def test_a_price_is_the_cost_of_the_worst_kept_task(kind: str, workers: int) -> None:
    kept, worst = store.read(KEPT), {}
    for tolerance in runs.TOLERANCES:
        own = store.select(kept, workers=workers, tolerance=tolerance)
        costs = [runs.price(kept, run) for run in own if OPTIMIZERS[run["task"]] == kind]
        worst[tolerance] = pytest.approx(tuple(map(max, zip(*costs, strict=True))), abs=0.006)
    assert prices.PRICES[kind][workers] == worst


def test_the_command_prints_a_row_for_each_task_and_all_runs_are_kept(
    capsys: pytest.CaptureFixture[str],
) -> None:
    main([f"--json={KEPT}", "--kept"])
    printed = capsys.readouterr().out
    assert "| resnet | SGD | 2 | 0.032; 14%; 77% | 0.050; 21%; 25% | 0.081; 38%; 2% |" in printed
    assert all(printed.count(f"\n| {task} |") == len(prices.WORKERS) for task in TASKS)
    wanted = [run for workers in prices.WORKERS for run in runs.wanted(list(TASKS), workers)]
    kept = store.read(KEPT)
    assert [len(store.select(kept, **run)) for run in wanted] == [1] * len(kept)


def test_muon_has_the_hidden_matrices_and_adamw_the_rest() -> None:
    model, twin = (deepcopy(each) for each in [TASK.model()] * 2)
    matrices = [each for each in twin.layers.parameters() if each.dim() == 2]
    rest = [each for each in twin.parameters() if each not in set(matrices)]
    both = MuonWithAdamW(model.parameters(), 1.0)
    for group in both.param_groups:  # as a scheduler does
        group["lr"] *= 0.02
    apart = Muon(matrices, 0.02), AdamW(rest, 0.01, (0.9, 0.95), weight_decay=0.1, fused=True)
    for (x,), (y,) in replace(TASK, steps=2).batches(0, 1):
        for each in model, twin:
            loss(each(x), y).backward()
        for optimizer in both, *apart:
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), twin.state_dict(), atol=1e-6, rtol=0)
