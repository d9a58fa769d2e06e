"""Runs of `benchmarks.valley` as tables, one a task, and as a figure."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from rich.table import Table

from benchmarks.common import report
from benchmarks.common.report import COLOURS, Run, by_name

SHOWN = ("sync", "local SGD", "DPPF")
NAMES = {"sync": "synchronous SGD", "local SGD": "local SGD, period 4", "DPPF": "DPPF, period 4"}
"""Methods that are drawn."""


def best_rate(runs: Sequence[Run]) -> float:
    """Return the learning rate that is best on images held out, over the seeds that all have."""
    rates = sorted({run["lr"] for run in runs})
    seeds = set.intersection(*({run["seed"] for run in runs if run["lr"] == lr} for lr in rates))
    common = [run for run in runs if run["seed"] in seeds]
    return max(rates, key=lambda lr: fmean(run["held_out"] for run in common if run["lr"] == lr))


def table(runs: Sequence[Run]) -> Table:
    """One row for each method: means over the seeds, with deviations."""
    first = runs[0]
    labels = f"{first['redrawn']:.0%} of the labels redrawn" if first["redrawn"] else "clean labels"
    title = (
        f"{first['data']}, {first['model']}, {labels}, {first['workers']} workers x "
        f"{first['batch']}, period {first['period']}, {first['steps']} steps"
    )
    caption = (
        "test accuracy in %: of the mean model after the last epoch, and after the one "
        "that images held out would choose; of the workers together; gap: that on training labels "
        "less that on as many wrong test labels; radius: distance of the workers / norm; *: the "
        "learning rate of the method that is best on images held out"
    )
    headings = ("method", "last epoch", "best epoch", "ensemble", "gap", "radius", "rounds", "lr")
    rows = []
    for name, every in by_name(runs).items():
        best = best_rate(every)
        for lr in sorted({run["lr"] for run in every}):
            each = [run for run in every if run["lr"] == lr]
            scores = [spread(each, key) for key in ("accuracy", "best_epoch", "ensemble", "gap")]
            radius = fmean(run["distance"] / run["norm"] for run in each)
            rounds = fmean(run["rounds"] for run in each)
            rate = f"{'* ' if lr == best else ''}{lr:g}"
            rows.append([name, *scores, f"{radius:.1%}", f"{rounds:.0f}", rate, str(len(each))])
    return report.table(title, [*headings, "seeds"], rows, caption)


def overview(runs: Sequence[Run]) -> Table:
    """One row for each method: its accuracy without and with early stopping."""
    first = runs[0]
    title = f"{first['data']}, {first['redrawn']:.0%} of the labels random: test accuracy in %"
    caption = "mean and standard deviation over the seeds; MB sent by each worker"
    headings = ("last epoch", "stopped early")
    found, rows = by_name(runs), []
    for name in sorted(found, key=(*SHOWN, *found).index):
        each = found[name]
        rounds = fmean(run["rounds"] for run in each)
        sent = fmean(run["sent"] for run in each) / 1e6
        cells = [spread(each, key) for key in ("accuracy", "best_epoch")]
        rows.append([NAMES.get(name, name), *cells, f"{rounds:.0f}", f"{sent:.1f}"])
    return report.table(title, ["method", *headings, "rounds", "MB"], rows, caption)


def spread(runs: Sequence[Run], key: str) -> str:
    """Return the mean in %, with the standard deviation over the seeds."""
    return report.spread([100 * run[key] for run in runs])


def draw(runs: Sequence[Run], path: Path) -> None:
    """Draw accuracy over the epochs on digits, with wrong labels and with clean ones."""
    task = {"data": "digits", "model": "vit", "lr": 0.01, "workers": 4, "period": 4}
    runs = [run for run in runs if task.items() <= run.items() and run["name"] in SHOWN]
    if parts := sorted({run["redrawn"] for run in runs} & {0.0, 0.2}, reverse=True):
        report.figure(path, [partial(panel, runs=runs, redrawn=part) for part in parts], len(parts))


def panel(axes: Any, runs: Sequence[Run], redrawn: float) -> None:
    """Draw accuracy over the epochs, with the deviation over the seeds as a band."""
    found = by_name([run for run in runs if run["redrawn"] == redrawn])
    for colour, name in zip(COLOURS, SHOWN, strict=False):
        _curve(axes, found.get(name, []), NAMES[name], colour)
    title = "a fifth of the labels is random" if redrawn else "all labels are right"
    axes.set(xlabel="epoch", ylabel="test accuracy, %", ylim=(75, 100))
    report.style(axes, f"Digits: {title}", legend="lower right")


def _curve(axes: Any, runs: Sequence[Run], label: str, colour: str) -> None:
    if not runs:
        return
    curves = 100 * np.array([run["curve"] for run in runs])
    x, means = range(1, curves.shape[1] + 1), curves.mean(0)
    axes.plot(x, means, color=colour, label=label, linewidth=2)
    if len(runs) > 1:
        half = curves.std(0, ddof=1)
        axes.fill_between(x, means - half, means + half, color=colour, alpha=0.15, linewidth=0)
