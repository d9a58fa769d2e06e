"""The tables of docs/valley.md, from the kept runs of `benchmarks.valley`.

    python -m benchmarks.valley_tables

Rates that are named "best" are those of images held out, for each method by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.common import store
from benchmarks.common.report import markdown
from benchmarks.valley.__main__ import ADAMW, DIGITS, FASHION, RESNET, SGD, THREE, VIT, key_of
from benchmarks.valley.report import Run, best_rate, spread
from benchmarks.valley.runs import OTHER_WIDTHS, Task

RESULTS = Path(__file__).parent / "results" / "valley.json"
MODELS = {"CNN": DIGITS, "ViT with AdamW": VIT, "ResNet-20": RESNET}
SETTINGS = {
    "8 workers": replace(DIGITS, workers=8, batch=4),
    "a round every 16 steps": replace(DIGITS, period=16),
    "a round every 40 steps": replace(DIGITS, period=40),
    "Fashion-MNIST, 20 epochs": FASHION,
}
METHODS = {
    "synchronous SGD": "sync",
    "SAM, synchronous": "SAM",
    "`quadratic_sync`": "QSR",
    "`dppf(4, radius=0.0)`: the pull alone": "pull alone",
    "`dppf(4)`": "DPPF",
    "`dppf(4)` with SAM inside": "DPPF + SAM",
}
WIDTHS = {
    "none: `local_sgd(4)`": "local SGD",
    "5 drifts: `dppf(4)`": "DPPF",
    "10 drifts": "DPPF, radius 10",
    "20 drifts": "DPPF, radius 20",
    "`lam=0.1`, `alpha=0.1`": "DPPF, lambda 0.1",
    "`lam=0.3`": "DPPF, lambda 0.3",
    "`lam=1.0`": "DPPF, lambda 1.0",
    **{name: f"DPPF, {name}" for name in OTHER_WIDTHS},
}


HEADINGS = ["synchronous SGD", "`local_sgd(4)`", "`dppf(4)`"]
PARTS = (0.2, 0.0)


class Tables:
    """Markdown tables of runs."""

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = {key_of(dict(run)): run for run in runs}

    def runs(self, task: Task, name: str, lr: float | None = None) -> list[Run]:
        """Return the runs of a method, at its best learning rate if none is given."""
        keys = [key for key in self._runs if key[:2] == (task, name) and lr in (None, key[2])]
        found = [self._runs[key] for key in keys]
        best = best_rate(found) if found and lr is None else lr
        return [run for run in found if run["lr"] == best]

    def best(self) -> str:
        """Three methods, each at its best learning rate."""
        rows = []
        for model, task in MODELS.items():
            for redrawn in (0.0, 0.2, 0.4) if task == DIGITS else (0.0, 0.2):
                every = [self.runs(replace(task, redrawn=redrawn), name) for name in THREE]
                cells = [f"{spread(each, 'accuracy')} ({each[0]['lr']:g})" for each in every]
                rows.append([model, f"{redrawn:.0%}", *bold(cells, every)])
        return markdown(["model", "random labels", *HEADINGS], rows)

    def by_rate(self) -> str:
        """The same with a fifth of the labels random, at each learning rate."""
        rows = []
        for model, task in MODELS.items():
            for lr in sorted({key[2] for key in self._runs if key[:2] == (task, "DPPF")}):
                every = [self.runs(task, name, lr) for name in THREE]
                if all(every):
                    cells = [spread(each, "accuracy") for each in every]
                    rows.append([model, f"{lr:g}", *bold(cells, every)])
        return markdown(["model", "learning rate", *HEADINGS], rows)

    def settings(self) -> str:
        """Other numbers of workers, periods and data, at one learning rate."""
        rows = []
        for name, task in SETTINGS.items():
            for redrawn in (0.0, 0.2):
                every = [self.runs(replace(task, redrawn=redrawn), each) for each in THREE[1:]]
                cells = [spread(each, "accuracy") for each in every]
                rows.append([name, f"{redrawn:.0%}", *bold(cells, every)])
        return markdown(["CNN", "random labels", *HEADINGS[1:]], rows)

    def methods(self) -> str:
        """More methods, on digits and on Fashion-MNIST."""
        tasks = [(replace(DIGITS, redrawn=part), SGD[0]) for part in (0.0, 0.2, 0.4)]
        tasks += [(replace(FASHION, redrawn=part), 0.03) for part in (0.0, 0.2)]
        rows = []
        for title, name in METHODS.items():
            every = [self.runs(task, name, lr) for task, lr in tasks]
            cells = [spread(each, "accuracy") for each in every]
            rows.append([title, *cells, f"{fmean(run['rounds'] for run in every[0]):.0f}"])
        fashion = ("Fashion-MNIST, right", "20% random")
        return markdown(["method", "digits, right", "20% random", "40%", *fashion, "rounds"], rows)

    def widths(self) -> str:
        """Other rules for the radius."""
        usual = ((DIGITS, SGD[0]), (VIT, ADAMW[0]))
        tasks = [(replace(task, redrawn=part), lr) for task, lr in usual for part in PARTS]
        rows = [
            [title, *(spread(self.runs(task, name, lr), "accuracy") for task, lr in tasks)]
            for title, name in WIDTHS.items()
        ]
        return markdown(["radius", "CNN, 20% random", "right", "ViT, 20% random", "right"], rows)


def bold(cells: Sequence[str], every: Sequence[Sequence[Run]]) -> list[str]:
    """Mark a method of which each run is better than all runs of the others."""
    values = [[run["accuracy"] for run in each] for each in every]
    wins = [
        min(own) > max(value for j, other in enumerate(values) if j != i for value in other)
        for i, own in enumerate(values)
    ]
    return [f"**{cell}**" if won else cell for cell, won in zip(cells, wins, strict=True)]


def all_tables() -> list[str]:
    """Return the tables in the order of the page."""
    made = Tables(store.read(RESULTS))
    return [made.best(), made.by_rate(), made.settings(), made.methods(), made.widths()]


if __name__ == "__main__":
    print("\n\n".join(all_tables()))
