"""The tables and the figure of the runs at real size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import studies
from benchmarks.real_size.jobs import BASELINES, NO_NETWORK, TASKS, Job
from benchmarks.real_size.studies import LINKS, METHODS, RATES, SEEDS, run_of

KEPT = Path(__file__).parents[1] / "results" / "real_size.json"
_COLUMNS = "fp32", "fp16", "PowerSGD", *METHODS
_COLOURS = dict(zip(_COLUMNS, ("#4c4c4c", "#a6a6a6", "#cc79a7", "#e69f00", "#0072b2"), strict=True))


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield from (table(runs) for table in (tuning, accuracy, clock))


def title(method: str) -> str:
    return method if method in BASELINES else f"`{method}()`"


def tuning(runs: Sequence[Run]) -> str:
    found = (run for job in studies.tuning() if (run := run_of(job, runs)))
    rows = [
        [TASKS[run["task"]].model, f"`{run['flags']}`", f"{run['test']:.2f}", f"{run['loss']:.3f}"]
        for run in found
    ]
    return report.markdown(["model", "baseline with", "accuracy, %", "loss"], rows)


def accuracies(runs: Sequence[Run], task: str, launcher: str, nodes: int, method: str) -> list[Any]:
    """Return the accuracy of each seed; None where it has not run."""
    found = (run_of(Job(task, launcher, method, seed, nodes), runs) for seed in SEEDS)
    return [run and run["test"] for run in found]


def accuracy(runs: Sequence[Run]) -> str:
    rows = []
    for (task, launcher, nodes), methods in studies.COMPARED.items():
        baseline = accuracies(runs, task, launcher, nodes, "fp32")
        for method in methods:
            own = accuracies(runs, task, launcher, nodes, method)
            gaps = [a - b for a, b in zip(own, baseline, strict=True) if a and b]
            if own := list(filter(None, own)):
                seeds = ", ".join(f"{each:.2f}" for each in own)
                gap = f"{fmean(gaps):+.2f}" if gaps and method != "fp32" else ""
                names = TASKS[task].model, str(nodes), title(method)
                rows.append([*names, seeds, report.spread(own, 2), gap])
    headings = "model", "nodes", "gradients or method", "accuracy of each seed, %", "mean"
    return report.markdown([*headings, "minus fp32, points"], rows)


def seconds(run: Run) -> float:
    """Return the job's time. If it stopped early, only its further training steps are added."""
    missing = TASKS[run["task"]].epochs - len(run["training"])
    return float(run["seconds"] + missing * fmean(run["training"]))


def clock(runs: Sequence[Run]) -> str:
    rows = []
    for link in LINKS:
        for (task, launcher), methods in studies.CLOCKED.items():
            timed = {
                each: run_of(studies.timed(task, launcher, each, link), runs) for each in methods
            }
            if any(timed.values()):
                alone = run_of(studies.limit(task, launcher), runs)
                cells = [_cell(timed[each]) if each in timed else "" for each in _COLUMNS]
                alone_cell = f"{seconds(alone) / 60:.1f}" if alone else "not run"
                rows.append(
                    [TASKS[task].model, launcher, str(RATES[task][link]), *cells, alone_cell]
                )
    return report.markdown(["model", "launcher", "Mbit/s", *map(title, _COLUMNS), NO_NETWORK], rows)


def _cell(run: Run | None) -> str:
    if run is None:
        return "not run"
    reached = f"{run['test']:.1f} %" if "test" in run else "from one epoch"
    return f"{seconds(run) / 60:.1f} ({reached})"


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the validation accuracy over minutes behind link 10, for each model's first launcher."""
    report.figure(path, [partial(_panel, runs, *each) for each in list(studies.CLOCKED)[:2]])


def _panel(runs: Sequence[Run], task: str, launcher: str, axes: Any) -> None:
    for method in studies.CLOCKED[task, launcher]:
        if run := run_of(studies.timed(task, launcher, method, 10), runs):
            minutes = [end / 60 for end in run["ends"]]
            label = title(method).strip("`") + (", first epoch" if "test" not in run else "")
            axes.plot(minutes, run["val"], "o-", color=_COLOURS[method], label=label)
    heading = f"{TASKS[task].model} under {launcher}, two CPU nodes at {RATES[task][10]} Mbit/s"
    labels = {"xlabel": "minutes", "ylabel": "validation accuracy after each epoch, %"}
    report.style(axes, heading, "lower right", xlim=(0, None), **labels)
