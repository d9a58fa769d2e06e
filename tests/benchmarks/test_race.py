"""benchmarks.race: its contenders on real ranks, its arithmetic, its page, and `make run`."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from matplotlib.image import imread
from torch.nn.utils import parameters_to_vector

from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.network import loopback
from benchmarks.race import __main__ as race
from benchmarks.race import demo, losses, report
from benchmarks.race.contenders import (
    ACCUMULATION,
    CONTENDERS,
    DDP,
    FP16,
    LOCAL_SGD,
    OURS,
    POWER_SGD,
    Training,
)
from consensus_opt import local_sgd, streaming
from tests.support.harness import run_ranks

TASK = replace(LANGUAGE_MODEL, steps=8, batch=4, inner=torch.optim.SGD, lr=0.1)
close = partial(torch.testing.assert_close, atol=1e-6, rtol=0)


def weights(model: torch.nn.Module) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def train_all(rank: int, figure: Path) -> dict[str, torch.Tensor]:
    found = {}
    for name in CONTENDERS:
        training = Training(name, TASK, seed=1)
        list(training.steps())
        found[name] = weights(training.finish())
    demo.TASK = replace(TASK, held_out=lambda: TASK.draw(16, torch.Generator()))
    demo.compare(3, figure, throttled=False)
    return found


def in_one_process(accumulate: int) -> torch.Tensor:
    torch.manual_seed(1)
    model = TASK.model()
    optimizer = TASK.optimizer(model.parameters())
    schedule = replace(TASK, steps=TASK.steps // accumulate).schedule(optimizer)
    x, y = (torch.cat(each).flatten(0, 1) for each in zip(*TASK.batches(1, 1), strict=True))
    for rows in torch.arange(len(x)).split(accumulate * TASK.batch):
        optimizer.zero_grad()
        loss(model(x[rows]), y[rows]).backward()
        optimizer.step()
        schedule.step()
    return weights(model)


def test_contenders_train_as_their_names_say_and_the_demo_draws(tmp_path: Path) -> None:
    found, other = run_ranks(2, train_all, tmp_path / "demo.png", timeout=300)
    close(found, other)
    close(found[DDP], in_one_process(accumulate=1))
    close(found[ACCUMULATION], in_one_process(accumulate=4))
    close(found[LOCAL_SGD], weights(losses.simulate(TASK, local_sgd(4), 2, seed=1)))
    close(found[OURS], weights(losses.simulate(TASK, streaming(), 2, seed=1)))
    assert 0 < found[FP16].dist(found[DDP]) < 0.01 * found[POWER_SGD].dist(found[DDP])
    assert imread(tmp_path / "demo.png").std() > 0.05


def test_the_language_model_does_not_see_what_it_predicts() -> None:
    model, text = TASK.model(), torch.zeros(2, 32, dtype=torch.long)
    text[1, 20] = 1
    first, second = model(text)
    close(first[:20], second[:20])
    assert not first[21].allclose(second[21])


def planned(price: float, best: float) -> list[store.Run]:
    """Follow the plan where local SGD needs `price` times DDP's steps, at the rate `best`."""
    runs: list[store.Run] = []
    for name, steps, rate in ((DDP, 1, 0.1), (LOCAL_SGD, price, best)):
        for run in losses.plan(runs, "resnet", name):
            found = run["seed"] - math.log(run["length"] / steps) + math.log(run["lr"] / rate) ** 2
            runs.append({**run, "loss": found})
    return runs


@pytest.mark.parametrize(
    ("price", "best", "cell"),
    [
        (1.2, 0.4, "0.60"),
        (0.9, 0.025, "0.45"),
        (2, 0.1, "more than 0.75"),
        (0.5, 0.2, "at most 0.38"),
    ],
)
def test_the_plan_finds_rate_and_time_of_a_known_law(price: float, best: float, cell: str) -> None:
    runs = planned(price, best)
    assert losses.best_rate(runs, "resnet", LOCAL_SGD) == best
    turn = {"task": "resnet", "ranks": 1, "link": 1, "alone": 2, "bytes": 1}
    runs += [{**turn, "name": DDP, "seconds": 6}]
    runs += [{**turn, "name": LOCAL_SGD, "seconds": seconds} for seconds in (9, 3, 2)]
    (times,), *_ = report.tables(runs).values()
    assert f"| {LOCAL_SGD} | not run | {cell} | not run |" in times


def test_the_page_has_the_tables_of_the_kept_runs(capsys: pytest.CaptureFixture[str]) -> None:
    assert race.main([f"--json={report.KEPT}", "--kept"]) == 0
    tables = [part for part in capsys.readouterr().out.split("\n\n") if part.startswith("|")]
    page = (ROOT / "docs" / "speed.md").read_text()
    assert tables
    assert [table for table in tables if table not in page] == []


def test_the_figure_has_bars(tmp_path: Path) -> None:
    report.draw(store.read(report.KEPT), tmp_path / "race.png")
    assert imread(tmp_path / "race.png")[..., :3].std() > 0.15


def test_the_demo_says_what_it_estimates() -> None:
    runs = [{"name": DDP, "seconds": [3.0], "measured": 1.0, "losses": [2.0]}]
    cells = {column.header: [*column.cells] for column in demo.table(runs, 8, False).columns}
    assert (cells["seconds, no link"], cells["with link (estimated)"]) == (["1.0"], ["3.0"])


THROTTLE = """
import os, sys
from benchmarks.network import loopback
if reason := loopback.enter(sys.orig_argv):
    sys.exit(reason)
loopback.limit(1e6)
os.system("readlink /proc/self/ns/net; PATH=$PATH:/usr/sbin tc qdisc show dev lo")
"""


def test_the_demo_throttles_a_network_of_its_own() -> None:
    line = [sys.executable, "-c", THROTTLE]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=60)
    if done.stderr.startswith("it takes"):
        pytest.skip(done.stderr)
    assert "rate 16Mbit" in done.stdout, done.stderr
    assert os.readlink("/proc/self/ns/net") not in done.stdout


def test_without_unshare_the_reason_is_returned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/absent")
    assert "unshare" in loopback.enter(["false"])
