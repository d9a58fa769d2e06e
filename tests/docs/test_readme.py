"""The README's scripts run with their commands, and its figures are those of the kept runs."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes.launch import shell
from benchmarks.real_size import measures, report, rivals_report
from consensus_opt._auto import estimates
from consensus_opt.cli import units

README = (ROOT / "README.md").read_text()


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


def minutes_to_loss(title: str) -> dict[str, str]:
    runs = store.read(report.KEPT)
    (timed,) = (each for each in measures.timed(runs) if each.race.title == title)
    return dict(re.findall(r"^\| (.+?) \|.*\*\*(.+)\*\*", rivals_report.times(runs, timed), re.M))


def test_the_headline_has_the_times_of_the_default_method_and_of_its_rivals() -> None:
    times = minutes_to_loss("GPT, torchrun, 45 Mbit/s")
    shown = (
        times[each] for each in ("fp32", "fp16", "PowerSGD in bf16", "`controlled_streaming()`")
    )
    columns = "| DDP | fp16 hook | tuned PowerSGD | `controlled_streaming()` |"
    assert f"| estimated minutes to DDP's loss {columns}" in README
    assert has_figures(README, "two CPU nodes", "45", *shown)


def test_the_results_give_the_measured_seconds_beside_the_computed_minutes() -> None:
    runs = store.read(report.KEPT)
    page = " ".join((ROOT / "docs" / "results.md").read_text().split())

    def seconds(method: str, **job: object) -> int:
        (run,) = (
            each
            for each in store.select(runs, method=method, **job)
            if "exact" not in each["flags"]
        )
        return round(run["seconds"])

    def both(seed: int) -> list[int]:
        methods = "controlled_streaming", "PowerSGD"
        return [seconds(each, task="gpt", mbit=45, seed=seed) for each in methods]

    assert "streaming's job took {} seconds and PowerSGD's {}.".format(*both(2)) in page
    assert "they took {} and {}.".format(*both(0)) in page
    race = "ResNet-50, horovodrun, 80 Mbit/s"
    local, streamed = (seconds(each, race=race) for each in ("local_sgd", "controlled_streaming"))
    assert f"took {local} seconds and streaming's {streamed}," in page


def test_the_recipes_give_the_range_of_streamings_bytes() -> None:
    results = (ROOT / "docs" / "results.md").read_text()
    shares = [int(each) for each in re.findall(r"\| 1/(\d+); \d+% \|", results)]
    assert f"1/{min(shares)} to 1/{max(shares)} of" in (ROOT / "docs" / "recipes.md").read_text()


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
