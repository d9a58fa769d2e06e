"""`make run`: its jobs and its link, and the contenders that other studies share."""

import os
import re
import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.nn.utils import parameters_to_vector

from benchmarks.common.contenders import DDP, STREAMING, Training
from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.demo import comparison as demo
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


def train_all(rank: int) -> dict[str, torch.Tensor]:
    return {name: trained(name) for name in (DDP, STREAMING)}


def in_one_process(count: int) -> torch.nn.Module:
    torch.manual_seed(1)
    model = TASK.model()
    for (x,), (y,) in replace(TASK, steps=count).batches(1, 1):
        model.zero_grad()
        loss(model(x), y).backward()
        TASK.optimizer(model.parameters()).step()
    return model


def test_contenders_train_as_their_names_say() -> None:
    found, other = run_ranks(2, train_all, timeout=300)
    close(found, other)
    close(found[DDP], weights(in_one_process(8)))
    moved = found[DDP].dist(weights(in_one_process(0)))
    assert 0 < found[STREAMING].dist(found[DDP]) < moved


def test_the_language_model_does_not_see_what_it_predicts() -> None:
    model, text = TASK.model(), torch.zeros(2, 32, dtype=torch.long)
    text[1, 20] = 1
    first, second = model(text)
    close(first[:20], second[:20])
    assert not first[21].allclose(second[21])


def test_make_run_shows_the_decision_and_both_losses() -> None:
    (module,) = re.findall(r"^run:.*\n.* -m (\S+)", (ROOT / "Makefile").read_text(), re.M)
    line = [sys.executable, "-m", module, "--steps=12"]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert "After the same 12 steps" in done.stdout, done.stdout + done.stderr
    assert "It chooses --method" in done.stdout
    plain, with_auto = map(float, re.findall(r"held-out loss (\S+) after", done.stdout))
    assert with_auto == pytest.approx(plain, abs=0.1)


def test_without_a_private_network_the_demo_promises_no_gain(
    capsys: pytest.CaptureFixture[str],
) -> None:
    demo.main(["--steps=10"], obstacle="it takes Linux")
    shown = capsys.readouterr().out
    assert "no gain in time" in shown
    assert "auto() is given link 10" in shown


def test_the_script_of_the_demo_does_not_import_the_package() -> None:
    code = "import sys, benchmarks.demo.train; sys.exit('consensus_opt' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT).returncode == 0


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
