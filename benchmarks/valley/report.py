"""Runs of `benchmarks.valley` as tables, one a task, and as a figure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from rich.table import Table

from benchmarks.common import report
from benchmarks.common.report import COLOURS

Run = Mapping[str, Any]
SHOWN = ("sync", "local SGD", "DPPF")
NAMES = {"sync": "synchronous SGD", "local SGD": "local SGD, period 4", "DPPF": "DPPF, period 4"}
"""Methods that are drawn."""


def by_name(runs: Sequence[Run]) -> dict[str, list[Run]]:
    """Return the runs of each method."""
    found: dict[str, list[Run]] = {}
    for run in runs:
        found.setdefault(run["name"], []).append(run)
    return found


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
    view = Table(
        title=f"{first['data']}, {first['model']}, {labels}, {first['workers']} workers x "
        f"{first['batch']}, period {first['period']}, {first['steps']} steps",
        caption="test accuracy in %: of the mean model after the last epoch, and after the one "
        "that images held out would choose; of the workers together; gap: that on training labels "
        "less that on as many wrong test labels; radius: distance of the workers / norm; *: the "
        "learning rate of the method that is best on images held out",
    )
    headings = ("method", "last epoch", "best epoch", "ensemble", "gap", "radius", "rounds", "lr")
    for heading in (*headings, "seeds"):
        view.add_column(heading, justify="left" if heading == "method" else "right", no_wrap=True)
    for name, every in by_name(runs).items():
        best = best_rate(every)
        for lr in sorted({run["lr"] for run in every}):
            each = [run for run in every if run["lr"] == lr]
            view.add_row(
                name,
                *(spread(each, key) for key in ("accuracy", "best_epoch", "ensemble", "gap")),
                f"{fmean(run['distance'] / run['norm'] for run in each):.1%}",
                f"{fmean(run['rounds'] for run in each):.0f}",
                f"{'* ' if lr == best else ''}{lr:g}",
                str(len(each)),
            )
    return view


def overview(runs: Sequence[Run]) -> Table:
    """One row for each method, one column of accuracies for each share of wrong labels."""
    first = runs[0]
    parts = sorted({run["redrawn"] for run in runs}, reverse=True)
    view = Table(
        title=f"{first['data']}, {first['workers']} workers: test accuracy of the mean model, in %",
        caption="mean and standard deviation over the seeds; MB sent by each worker",
    )
    view.add_column("method")
    titles = {0.0: "all labels right", 0.2: "a fifth of them random"}
    for heading in (*(titles.get(part, f"{part:.0%} random") for part in parts), "rounds", "MB"):
        view.add_column(heading, justify="right")
    found = by_name(runs)
    for name in sorted(found, key=(*SHOWN, *found).index):
        each = found[name]
        rounds = fmean(run["rounds"] for run in each)
        sent = fmean(run["sent"] for run in each) / 1e6
        of_parts = ([run for run in each if run["redrawn"] == part] for part in parts)
        cells = [spread(part, "accuracy") for part in of_parts]
        view.add_row(NAMES.get(name, name), *cells, f"{rounds:.0f}", f"{sent:.1f}")
    return view


def spread(runs: Sequence[Run], key: str) -> str:
    """Return the mean in %, with the standard deviation over the seeds."""
    return report.spread([100 * run[key] for run in runs])


def draw(runs: Sequence[Run], path: Path) -> Path | None:
    """Draw accuracy over the epochs on digits, with wrong labels and with clean ones."""
    try:
        from matplotlib.figure import Figure
    except ModuleNotFoundError:
        print("no figure: `pip install consensus-opt[report]` brings matplotlib")
        return None
    runs = usual(runs)
    parts = sorted({run["redrawn"] for run in runs if run["redrawn"] in (0.0, 0.2)}, reverse=True)
    if not parts:
        return None
    figure = Figure(figsize=(5 * len(parts), 3.8), layout="constrained")
    for axes, redrawn in zip(figure.subplots(1, len(parts), squeeze=False)[0], parts, strict=True):
        panel(axes, runs, redrawn)
    figure.savefig(path, dpi=130)
    return path


def usual(runs: Sequence[Run]) -> list[Run]:
    """Return the runs of the first task that have a place in the figure."""
    task = {"data": "digits", "model": "vit", "lr": 0.01, "workers": 4, "period": 4}
    return [run for run in runs if task.items() <= run.items() and run["name"] in SHOWN]


def panel(axes: Any, runs: Sequence[Run], redrawn: float) -> None:
    """Draw accuracy over the epochs, with the deviation over the seeds as a band."""
    found = by_name([run for run in runs if run["redrawn"] == redrawn])
    for colour, name in zip(COLOURS, SHOWN, strict=False):
        _curve(axes, found.get(name, []), NAMES[name], colour)
    title = "a fifth of the labels is random" if redrawn else "all labels are right"
    axes.set_title(f"Digits: {title}", fontsize=11, loc="left")
    axes.set(xlabel="epoch", ylabel="test accuracy, %", ylim=(75, 100))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25, linewidth=0.6)
    axes.legend(frameon=False, fontsize=9, loc="lower right")


def _curve(axes: Any, runs: Sequence[Run], label: str, colour: str) -> None:
    if not runs:
        return
    epochs = list(zip(*(run["curve"] for run in runs), strict=True))
    x = range(1, len(epochs) + 1)
    means = [100 * fmean(values) for values in epochs]
    axes.plot(x, means, color=colour, label=label, linewidth=2)
    if len(runs) > 1:
        halves = [100 * stdev(values) for values in epochs]
        low = [mean - half for mean, half in zip(means, halves, strict=True)]
        high = [mean + half for mean, half in zip(means, halves, strict=True)]
        axes.fill_between(x, low, high, color=colour, alpha=0.15, linewidth=0)
