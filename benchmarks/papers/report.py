"""The tables of the comparisons, and the picture of the consensus distance."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.papers.comparisons import COMPARISONS, DDP, DRAWN
from benchmarks.papers.tuning import SHARES, TUNING_SEED

_COLUMNS = {
    "train": ("training accuracy, %", ".1f"),
    "validation": ("validation accuracy, %", ".1f"),
    "distance": ("final distance", ".2f"),
    "norm": ("norm of the weights", ".1f"),
    "bytes": ("bytes ÷ DDP's", ".3g"),
    "lr": ("learning rate", "g"),
    "decay": ("weight decay", "g"),
    "share": ("radius ÷ DDP's norm", "g"),
}
_SHOWN = {
    "rate": ("train", "distance", "bytes", "lr"),
    "regularization": ("train", "distance", "norm", "bytes", "decay"),
    None: ("train", "bytes"),
}
"""The columns of a comparison, by what it tunes."""
_OF_TRIES = ("decay", "share", "distance", "norm", "train", "validation")


def tables(runs: Sequence[Run]) -> list[str]:
    """Return the tables of each comparison, of its tries and of the radii, as far as they exist."""
    found, radii = [], []
    for name, task in COMPARISONS.items():
        own = _at_final_size(select(runs, comparison=name))
        if reported := [run for run in own if run["seed"] != TUNING_SEED]:
            found.append(_table(name, reported))
        if task.tunes == "regularization" and (tries := select(own, seed=TUNING_SEED)):
            found.append(_tries(name, tries))
            radii.append([task.title, *_by_radius(select(tries, decay=task.decay))])
    headings = "validation accuracy, %", DDP, *(f"radius {share}" for share in sorted(SHARES))
    return found + [report.markdown(headings, radii)] * bool(radii)


def regularized(runs: Sequence[Run]) -> str:
    """Return the accuracies of both models that overfit, side by side."""
    names = [name for name, task in COMPARISONS.items() if task.tunes == "regularization"]
    reported = [run for run in runs if run["seed"] != TUNING_SEED]

    def cell(name: str, method: str) -> str:
        own = select(_at_final_size(select(reported, comparison=name)), method=method)
        test = report.spread([run["test"] for run in own])
        return f"{test} ({fmean(run['train'] for run in own):.1f})" if own else ""

    methods = COMPARISONS[names[0]].methods
    rows = [[method, *(cell(name, method) for name in names)] for method in methods]
    return report.markdown(["method", *(COMPARISONS[name].title for name in names)], rows)


def _by_radius(tries: Sequence[Run]) -> list[str]:
    found = {run.get("share"): f"{run['validation']:.1f}" for run in tries}
    return [found.get(share, "") for share in (None, *sorted(SHARES))]


def _at_final_size(runs: Sequence[Run]) -> list[Run]:
    """Leave out the sizes at which DDP was undertrained: later sizes have more epochs."""
    return select(runs, epochs=max((run["epochs"] for run in runs), default=0))


def _table(name: str, runs: Sequence[Run]) -> str:
    task, rows = COMPARISONS[name], []
    ddp = {run["seed"]: run["test"] for run in select(runs, method=DDP)}
    keys = [key for key in _SHOWN[task.tunes] if any(key in run for run in runs)]
    for method in task.methods:
        if own := select(runs, method=method):
            gaps = [run["test"] - ddp[run["seed"]] for run in own if run["seed"] in ddp]
            test, gap = report.spread([run["test"] for run in own]), report.spread(gaps)
            rows.append([method, test, gap * (method != DDP), *_cells(own, keys), str(len(own))])
    headings = "test accuracy, %", "minus DDP's", *(_COLUMNS[key][0] for key in keys), "seeds"
    return report.markdown([task.title, *headings], rows)


def _tries(name: str, runs: Sequence[Run]) -> str:
    ordered = sorted(runs, key=lambda run: (run["decay"], run.get("share", 0)))
    rows = [["DPPF" if "share" in run else DDP, *_cells([run], _OF_TRIES)] for run in ordered]
    headings = (_COLUMNS[key][0] for key in _OF_TRIES)
    return report.markdown([f"{COMPARISONS[name].title}: tries", *headings], rows)


def _cells(runs: Sequence[Run], keys: Sequence[str]) -> list[str]:
    """Return the mean of each key over the runs; nothing where they lack it."""
    return [
        format(fmean(run[key] for run in runs), _COLUMNS[key][1]) if key in runs[0] else ""
        for key in keys
    ]


def draw(runs: Sequence[Run], path: Path) -> None:
    """Draw the consensus distance on the ring, without control and with it in either phase."""
    drawn = [run for run in runs if run["curve"]]
    report.figure(path, [partial(_panel, drawn)], columns=1)


def _panel(runs: Sequence[Run], axes: Any) -> None:
    for run in runs:
        colour = report.COLOURS[DRAWN.index(run["method"])]
        label = f"{run['method'].removeprefix('ring, control in the ')}, rate {run['lr']:g}"
        steps, distances, targets = zip(*run["curve"], strict=True)
        axes.plot(steps, distances, color=colour, label=label)
        axes.plot(steps, [each or float("nan") for each in targets], ":", color=colour)
    labels = {"xlabel": "step", "ylabel": "consensus distance", "yscale": "log"}
    title = "Distance between 32 workers (dotted: target of control)"
    report.style(axes, title, "lower left", **labels)
