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
from benchmarks.quality.rows import SEEDS
from benchmarks.quality.tables import gaps, paired
from benchmarks.race import report as race
from benchmarks.race.contenders import METHODS
from consensus_opt.cli import estimates, units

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
    assert "with controlled_streaming" in output
    weight = torch.load(tmp_path / "model.pt")["weight"]
    assert weight.dist(torch.eye(64)) < 4  # 9 at the start


def has_figures(page: str, topic: str, *figures: str) -> bool:
    """Tell whether a line that names the topic has these numbers, in this order."""
    lines = (line for line in page.splitlines() if topic in line)
    numbers = (iter(re.findall(r"\d+(?:\.\d+)?", line)) for line in lines)
    return any(all(figure in rest for figure in figures) for rest in numbers)


def test_the_gain_is_the_range_of_both_methods_in_all_races() -> None:
    races = race.races(store.read(race.KEPT))
    gains = [race.speed_up(each, name, 10) for each, name in product(races, METHODS)]
    for page in README, (ROOT / "docs" / "results.md").read_text():
        assert has_figures(page, "as fast", f"{min(gains):.1f}", f"{max(gains):.1f}")


def test_the_table_has_the_methods_and_speeds_of_plan() -> None:
    rows = re.findall(r"^\| [\w-]+: (\S+), (\w+), (\d+) ms \| (\d+) \| (.+?\)) \|", README, re.M)
    assert len(rows) == 6
    for params, kind, step, gbits, cells in rows:
        cluster = estimates.Cluster(4, 8, int(gbits) * 1e9 / 8, 50e-6)
        found = estimates.estimate(cluster, units.count(params), int(step) / 1000, kind)
        best = estimates.choose([each for each in found if each.tolerance in (None, 1)], kind)
        fp32, fp16 = (each.time / best.time for each in found[:2])
        assert cells == f"`{best.name}` | **{fp32:.1f}** ({fp16:.1f})"


def test_the_loss_to_expect_with_adam_holds_in_the_kept_runs() -> None:
    (bound,) = set(re.findall(r"Adam, .* \[\D*([\d.]+)", README))
    runs = store.read(race.KEPT.with_name("quality.json"))
    for task, workers, method in product(("adamw", "language-model"), (2, 8), METHODS):
        assert fmean(gaps(paired(runs, SEEDS, task, workers, method, real=False), "loss")) <= float(
            bound
        )
    for each, method in product(race.races(store.read(race.KEPT)), METHODS):
        assert each.task == "resnet" or fmean(each.gaps(method, 1)) <= float(bound)
