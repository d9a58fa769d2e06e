"""The README's scripts run with their commands, and its figures are those of the kept runs."""

from __future__ import annotations

import math
import re
import shlex
import shutil
from itertools import product
from pathlib import Path
from statistics import fmean, median

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes.recipes import shell
from benchmarks.papers.comparisons import AS_IN_PAPER, DDP
from benchmarks.papers.training import SEEDS
from benchmarks.race import report as race
from benchmarks.race.contenders import DILOCO, OURS, POWER_SGD, SPARSE_LOCO
from benchmarks.race.scores import best_time
from benchmarks.race.tasks import TASKS
from consensus_opt.rounds.monitoring.prices import CLEAR

README = (ROOT / "README.md").read_text()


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
    assert "method controlled_streaming" in output
    weight = torch.load(tmp_path / "model.pt")["weight"]
    assert weight.dist(torch.eye(64)) < 4  # 9 at the start


def test_it_is_short() -> None:
    assert len(README.splitlines()) <= 150


def test_the_table_is_that_of_the_kept_runs() -> None:
    rows = race.headline(store.read(race.KEPT))
    assert rows in README, f"write:\n{rows}"


def test_the_gain_is_the_range_of_the_table() -> None:
    rows = race.headline(store.read(race.KEPT)).splitlines()[2:]
    gains = [float(row.split("|")[2]) for row in rows]
    for page in README, (ROOT / "docs" / "speed.md").read_text():
        assert f"{min(gains):.0f} to {max(gains):.0f} times as fast as DDP" in page


def test_the_largest_gap_in_loss_is_that_of_the_table() -> None:
    rows = race.headline(store.read(race.KEPT)).splitlines()[2:]
    gap = max(float(row.split("|")[4].split()[0]) for row in rows)
    assert f"at most {math.ceil(10 * gap) / 10} above DDP's" in README


def test_only_sparse_loco_is_about_as_fast_at_link_10() -> None:
    runs = store.read(race.KEPT)

    def median_ratio(name: str) -> float:
        races = product(TASKS, (2, 8))
        times = ([best_time(runs, *each, who, 10).value for who in (name, OURS)] for each in races)
        return median(theirs / ours for theirs, ours in times)

    assert 1 / CLEAR < median_ratio(SPARSE_LOCO) < CLEAR
    assert min(map(median_ratio, (POWER_SGD, DILOCO))) > CLEAR


def test_the_accuracies_on_cifar_are_those_of_the_kept_runs() -> None:
    runs = [run for run in store.read(race.KEPT.with_name("papers.json")) if run["seed"] in SEEDS]

    def mean(comparison: str, method: str) -> float:
        return fmean(r["test"] for r in store.select(runs, comparison=comparison, method=method))

    resnet = mean("dppf_resnet", DDP) - mean("dppf_resnet", "DPPF, at DDP's rate")
    vit = mean("dppf_vit", DDP) - mean("dppf_vit", "DPPF")
    assert f"our default lost {resnet:.1f} and {vit:.1f} points" in README
    resnet, vit = (mean(f, AS_IN_PAPER) - mean(f, DDP) for f in ("fitted_resnet", "fitted_vit"))
    assert f"{resnet:.1f} (ResNet) and {vit:.1f} (ViT) points over DDP" in README
    long, short = (mean(each, DDP) - mean(each, OURS) for each in ("resnet20", "resnet18"))
    assert f"lost {long:.1f} points, a ResNet-18 in five epochs {short:.1f}," in README


def test_the_sizes_are_those_of_the_race() -> None:
    sizes = [sum(p.numel() for p in task.model().parameters()) / 1e6 for task in TASKS.values()]
    assert f"{min(sizes):.2g} M to {max(sizes):.2g} M parameters" in README
    assert f"most {max(task.steps for task in TASKS.values())} steps" in README
