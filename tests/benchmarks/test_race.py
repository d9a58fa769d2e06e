"""benchmarks.race: real trainings of two processes, and what its table makes of runs."""

from __future__ import annotations

from math import inf
from pathlib import Path

import pytest
from matplotlib.image import imread
from rich.console import Console

from benchmarks.common import store
from benchmarks.common.measuring import among_ranks
from benchmarks.race import __main__ as race
from benchmarks.race import report as race_report
from consensus_opt.cli.planner import all_reduce_seconds

BYTES = 4 * 25_557_032


@pytest.mark.timeout(200)
def test_contenders_learn_the_same_from_the_same_batches() -> None:
    names = ["DDP", "torch PostLocalSGDOptimizer", "local SGD, delay 4, bf16"]
    arguments = ["--seed=1", "--methods", *names]
    runs = among_ranks("torchrun", 2, "benchmarks.race", arguments, timeout=180)
    assert [run["name"] for run in runs] == names
    for run in runs:
        seconds, accuracies = zip(*run["curve"], strict=True)
        assert list(seconds) == sorted(seconds)
        # 120 steps, none of them faster than the GPU that is pretended.
        assert seconds[-1] > 120 * 0.03
        assert accuracies[0] < 0.5
        assert accuracies[-1] > 0.94


@pytest.mark.parametrize("link", race.NETWORKS)
def test_networks_stand_for_the_cluster_that_the_module_names(link: str) -> None:
    bandwidth = float(link.split()[0]) * 1e9 / 8
    ratio = all_reduce_seconds(race.WORKERS, BYTES, bandwidth, latency=0.0) / (144 / 1218)
    assert race.NETWORKS[link] == pytest.approx(ratio, rel=0.05)


def run(name: str, seed: int, *curve: tuple[float, float], network: str = "slow") -> dict:
    return {"network": network, "name": name, "seed": seed, "curve": [list(each) for each in curve]}


RUNS = [
    *(run("DDP", seed, (8, 0.9), (10 + seed, 0.95), (12, 0.97)) for seed in (0, 1, 2)),
    run("local SGD", 0, (2, 0.96), (3, 0.94)),
    run("local SGD", 0, (2, 0.9), network="fast"),
]


def test_time_to_accuracy_is_the_median_of_first_times() -> None:
    assert race_report.typical(RUNS, "DDP", "slow") == 11
    assert race_report.typical(RUNS, "local SGD", "slow") == 2
    assert race_report.typical(RUNS, "local SGD", "fast") == inf
    console = Console(width=120)
    with console.capture() as shown:
        console.print(*race_report.tables(RUNS))
    (ours,) = (line for line in shown.get().splitlines() if "local SGD" in line)
    assert [cell.strip() for cell in ours.split("│")[2:5]] == ["2.0 (5.5x)", "-", "92.0%"]


def test_the_time_of_a_step_is_compared_to_workers_that_never_communicate() -> None:
    runs = [*RUNS, *(run(race_report.ALONE, seed, (10 - seed, 0.5)) for seed in (0, 1, 2))]
    assert race_report.of_a_step(runs, "DDP", "slow") == "1.33"  # of 12 / 10, 12 / 9 and 12 / 8
    assert race_report.of_a_step(runs, "local SGD", "fast") == "-"  # where none was alone


def test_the_figure_has_bars(tmp_path: Path) -> None:
    store.write(tmp_path / "race.json", RUNS)
    assert race.main([f"--json={tmp_path / 'race.json'}", "--kept"]) == 0
    assert imread(tmp_path / "race.png")[..., :3].std() > 0.1
