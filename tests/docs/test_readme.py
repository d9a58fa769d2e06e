"""The README's scripts run with their commands, and its figures are those of the kept runs."""

from __future__ import annotations

import re
import shlex
import shutil
from itertools import product
from pathlib import Path
from statistics import fmean

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes.launch import shell
from benchmarks.real_size import report
from benchmarks.real_size.jobs import Job
from benchmarks.real_size.studies import METHODS, low_rank, run_of
from consensus_opt.cli import estimates, units

README = (ROOT / "README.md").read_text()
HEADLINE = "resnet", "torchrun"


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun",
        pytest.param("horovodrun", marks=pytest.mark.horovod),
        pytest.param("deepspeed", marks=pytest.mark.deepspeed),
        pytest.param("mpirun", marks=pytest.mark.mpi),
    ],
)
def test_a_script_saves_a_model_that_has_learned(launcher: str, tmp_path: Path) -> None:
    if launcher == "torchrun":
        (tmp_path / "train.py").write_text(
            *re.findall(r"^```python\n(.*?)^```", README, re.M | re.S)
        )
        (command,) = re.findall(r"^`(torchrun .*?)`", README, re.M)
    else:
        (script,) = (ROOT / name for name in re.findall(rf"\[`{launcher}`\]\((.*?)\)", README))
        shutil.copytree(script.parent, tmp_path, dirs_exist_ok=True)
        (command,) = re.findall(r"^\$ (.*)", script.read_text(), re.M)
    port = free_port()
    command = re.sub("^deepspeed", f"deepspeed --master_port {port}", command)
    output = shell(f"cd {shlex.quote(str(tmp_path))} && {command}", port=port).checked().output
    assert "with controlled_streaming" in output
    weight = torch.load(tmp_path / "model.pt")["weight"]
    assert weight.dist(torch.eye(64)) < 4  # 9 at the start


def has_figures(page: str, topic: str, *figures: str) -> bool:
    """Tell whether a line that names the topic has these numbers, in this order."""
    lines = (line for line in page.splitlines() if topic in line)
    numbers = (iter(re.findall(r"\d+(?:\.\d+)?", line)) for line in lines)
    return any(all(figure in rest for figure in figures) for rest in numbers)


def test_the_headline_is_that_of_resnet_50_under_torchrun() -> None:
    runs = store.read(report.KEPT)
    rows = [row.runs for row in report.timed(runs) if (row.task, row.launcher) == HEADLINE]
    assert len(rows) == 2
    for found in rows:
        gains = (
            f"{report.seconds(found[rival]) / report.seconds(found[ours]):.1f}"
            for rival, ours in product(("fp32", "fp16"), METHODS)
        )
        assert has_figures(README, f"At {found['fp32']['mbit']} Mbit/s", *gains)

    jobs = (Job(*HEADLINE, method, seed=0) for method in (*METHODS, "fp32"))
    accuracies = (f"{fmean(report.by_seed(runs, job, 'test').values()):.1f}" for job in jobs)
    assert has_figures(README, "an accuracy of", *accuracies)
    minutes = (f"{report.seconds(run_of(job, runs)) / 60:.1f}" for job in low_rank())
    assert has_figures(README, "PowerSGD", *minutes)


def test_the_table_has_the_methods_and_speeds_of_plan() -> None:
    rows = re.findall(r"^\| [\w-]+: (\S+), (\w+), (\d+) ms \| (.+) \|", README, re.M)
    assert len(rows) == 3
    for params, kind, step, cells in rows:
        for gbits, cell in zip((1, 10), cells.split(" | "), strict=True):
            cluster = estimates.Cluster(4, 8, gbits * 1e9 / 8, 50e-6)
            found = estimates.estimate(cluster, units.count(params), int(step) / 1000, kind)
            best = estimates.choose([each for each in found if each.tolerance in (None, 1)], kind)
            ((name, *gains),) = re.findall(r"^`(.+)`, \*\*(.+)\*\* \((.+)\)$", cell)
            (shown,) = (each for each in found if each.name == name)
            assert shown == best or best.time < shown.time
            for baseline, gain in zip(found[:2], gains, strict=True):  # fp32 and fp16
                assert round(baseline.time / shown.time, 1) >= float(gain), cell
