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
from benchmarks.papers.comparisons import AS_IN_PAPER, DDP, RELEASED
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


def has_figures(page: str, topic: str, *figures: str) -> bool:
    """Tell whether a line that names the topic has these numbers, in this order."""
    lines = (line for line in page.splitlines() if topic in line)
    numbers = (iter(re.findall(r"\d+(?:\.\d+)?", line)) for line in lines)
    return any(all(figure in rest for figure in figures) for rest in numbers)


def test_the_table_is_that_of_the_kept_runs() -> None:
    rows = race.headline(store.read(race.KEPT))
    assert rows in README, f"write:\n{rows}"


def test_the_gain_is_the_range_of_the_table() -> None:
    rows = race.headline(store.read(race.KEPT)).splitlines()[2:]
    gains = [float(row.split("|")[2]) for row in rows]
    for page in README, (ROOT / "docs" / "speed.md").read_text():
        assert has_figures(page, "as fast", f"{min(gains):.0f}", f"{max(gains):.0f}")


def test_the_largest_gap_in_loss_is_that_of_the_table() -> None:
    rows = race.headline(store.read(race.KEPT)).splitlines()[2:]
    gap = max(float(row.split("|")[4].split()[0]) for row in rows)
    assert has_figures(README, "loss", str(math.ceil(10 * gap) / 10))


def test_only_sparse_loco_is_about_as_fast_at_link_10() -> None:
    runs = store.read(race.KEPT)

    def median_ratio(name: str) -> float:
        races = product(TASKS, (2, 8))
        times = ([best_time(runs, *each, who, 10).value for who in (name, OURS)] for each in races)
        return median(theirs / ours for theirs, ours in times)

    (level,) = re.findall(r"[^.\n]*about as fast", README)
    assert re.findall("SparseLoCo|PowerSGD|DiLoCo", level) == ["SparseLoCo"]
    assert 1 / CLEAR < median_ratio(SPARSE_LOCO) < CLEAR
    assert min(map(median_ratio, (POWER_SGD, DILOCO))) > CLEAR


def test_the_accuracies_on_cifar_are_those_of_the_kept_runs() -> None:
    runs = [run for run in store.read(race.KEPT.with_name("papers.json")) if run["seed"] in SEEDS]

    def mean(comparison: str, method: str, seeds: tuple[int, ...] = SEEDS) -> float:
        own = store.select(runs, comparison=comparison, method=method)
        return fmean(run["test"] for run in own if run["seed"] in seeds)

    resnet = mean("dppf_resnet", DDP) - mean("dppf_resnet", "DPPF, at DDP's rate")
    vit = mean("dppf_vit", DDP) - mean("dppf_vit", "DPPF")
    assert has_figures(README, "underfit", f"{resnet:.1f}", f"{vit:.1f}")
    resnet, vit = (mean(f, AS_IN_PAPER) - mean(f, DDP) for f in ("fitted_resnet", "fitted_vit"))
    assert has_figures(README, "results.md#dppf", f"{resnet:.1f}", f"{vit:.1f}")
    long = mean("resnet20", DDP, SEEDS[:1]) - mean("resnet20", OURS)
    short = mean("resnet18", DDP, SEEDS[:1]) - mean("resnet18", RELEASED)  # each has one seed
    assert has_figures(README, "ResNet-18", f"{long:.1f}", f"{short:.1f}")


def test_the_sizes_are_those_of_the_race() -> None:
    sizes = [sum(p.numel() for p in task.model().parameters()) / 1e6 for task in TASKS.values()]
    assert has_figures(README, "parameters", f"{min(sizes):.2g}", f"{max(sizes):.2g}")
    assert has_figures(README, "steps", str(max(task.steps for task in TASKS.values())))
