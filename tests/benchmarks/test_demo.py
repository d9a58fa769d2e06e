"""`make run`: its contenders on real ranks, its table and its link."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from matplotlib.image import imread
from torch.nn.utils import parameters_to_vector

from benchmarks.common import store
from benchmarks.common.contenders import CONTENDERS, DDP, FP16, QUANTIZED, STREAMING, Training
from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.demo import comparison as demo
from benchmarks.demo import timing
from benchmarks.network import loopback
from tests.support.harness import run_ranks

TASK = replace(
    LANGUAGE_MODEL,
    steps=8,
    batch=4,
    inner=torch.optim.SGD,
    lr=0.1,
    warm_up=None,
    held_out=lambda: LANGUAGE_MODEL.draw(16, torch.Generator()),
)
close = partial(torch.testing.assert_close, atol=1e-6, rtol=0)


def weights(model: torch.nn.Module) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def trained(name: str) -> torch.Tensor:
    list((own := Training(name, TASK, 1)).steps())
    own.finish()
    return weights(own.model)


def train_all(rank: int, figure: Path) -> tuple[dict[str, torch.Tensor], store.Run]:
    demo.TASK = TASK
    with redirect_stderr(io.StringIO()) as log:
        demo.compare(3, figure, throttled=False)
    assert re.findall(r"ended at step (\d+)", log.getvalue()) == ([] if rank else ["3", "3"])
    return {name: trained(name) for name in CONTENDERS}, timing.train(DDP, TASK, 1, looks=2)


def in_one_process(count: int) -> torch.nn.Module:
    torch.manual_seed(1)
    model = TASK.model()
    for (x,), (y,) in replace(TASK, steps=count).batches(1, 1):
        model.zero_grad()
        loss(model(x), y).backward()
        TASK.optimizer(model.parameters()).step()
    return model


def test_contenders_train_as_their_names_say_and_the_demo_draws(tmp_path: Path) -> None:
    (found, run), (other, _) = run_ranks(2, train_all, tmp_path / "demo.png", timeout=300)
    close(found, other)
    close(found[DDP], weights(in_one_process(8)))
    errors = {name: each.dist(found[DDP]) for name, each in found.items()}
    assert 0 < 10 * errors[FP16] < errors[QUANTIZED] < errors[STREAMING]
    expected = {step: TASK.held_out_loss(in_one_process(step)) for step in (4, 8)}
    assert {step: each for step, _, each in run["curve"]} == pytest.approx(expected, abs=1e-4)
    assert imread(tmp_path / "demo.png").std() > 0.05


def test_the_language_model_does_not_see_what_it_predicts() -> None:
    model, text = TASK.model(), torch.zeros(2, 32, dtype=torch.long)
    text[1, 20] = 1
    first, second = model(text)
    close(first[:20], second[:20])
    assert not first[21].allclose(second[21])


def test_the_command_of_make_run_starts_its_ranks(tmp_path: Path) -> None:
    (module,) = re.findall(r"^run:.*\n.* -m (\S+)", (ROOT / "Makefile").read_text(), re.M)
    line = [sys.executable, "-m", module, "--steps=2", f"--figure={tmp_path / 'demo.png'}"]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert "After the same 2 steps" in done.stdout, done.stderr


def test_the_demo_says_what_it_estimates() -> None:
    runs = [{"name": DDP, "seconds": 3.0, "measured": 1.0, "loss": 2.0}]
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
