"""`make run`: its jobs and its link."""

import os
import re
import subprocess
import sys

import pytest
import torch

from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL
from benchmarks.demo import comparison as demo
from benchmarks.network import loopback
from tests.support.thoroughness import long


def test_the_language_model_does_not_see_what_it_predicts() -> None:
    model, text = LANGUAGE_MODEL.model(), torch.zeros(2, 32, dtype=torch.long)
    text[1, 20] = 1
    first, second = model(text)
    torch.testing.assert_close(first[:20], second[:20], atol=1e-6, rtol=0)
    assert not first[21].allclose(second[21])


def test_make_run_shows_the_decision_and_both_losses() -> None:
    (module,) = re.findall(r"^run:.*\n.* -m (\S+)", (ROOT / "Makefile").read_text(), re.M)
    line = [sys.executable, "-m", module, "--steps=12"]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert "After the same 12 steps" in done.stdout, done.stdout + done.stderr
    assert "It chooses --method" in done.stdout
    plain, with_auto = map(float, re.findall(r"held-out loss (\S+) after", done.stdout))
    assert with_auto == pytest.approx(plain, abs=0.1)


@long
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
