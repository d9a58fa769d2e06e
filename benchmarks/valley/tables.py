"""The tables of docs/valley.md, from the kept runs of `benchmarks.valley`.

    python -m benchmarks.valley.tables

Rates that are named "best" are those of images held out, for each method by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, stdev

from benchmarks.common import store
from benchmarks.common.report import markdown
from benchmarks.valley.__main__ import ADAMW, DIGITS, FASHION, RESNET, SGD, THREE, VIT, key_of
from benchmarks.valley.report import Run, best_rate, spread
from benchmarks.valley.runs import Task

RESULTS = Path(__file__).parents[1] / "results" / "valley.json"
MODELS = {"CNN": DIGITS, "ViT": VIT, "ResNet": RESNET}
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
    "`dppf(4)` with SAM inside": "DPPF + SAM",
}
WIDTHS = {
    "`radius=10.0`": "DPPF, radius 10",
    "`radius=20.0`": "DPPF, radius 20",
    "`lam=0.1`": "DPPF, lambda 0.1",
    "`lam=0.3`": "DPPF, lambda 0.3",
    "`lam=1.0`": "DPPF, lambda 1.0",
}


HEADINGS = ["synchronous SGD", "`local_sgd(4)`", "`dppf(4)`"]
PARTS = (0.0, 0.2)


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
        """Other shares of random labels, with each method at its best learning rate."""
        rows = []
        for model, task in MODELS.items():
            for redrawn in (0.0, 0.4) if task == DIGITS else (0.0,):
                every = [self.runs(replace(task, redrawn=redrawn), name) for name in THREE]
                cells = [f"{spread(each, 'accuracy')} ({each[0]['lr']:g})" for each in every]
                rows.append([model, f"{redrawn:.0%}", *cells])
        return markdown(["model", "random labels", *HEADINGS], rows)

    def by_rate(self) -> str:
        """A fifth of the labels random, at each learning rate: last epoch, then best epoch."""
        rows = []
        for model, task in MODELS.items():
            for lr in sorted({key[2] for key in self._runs if key[:2] == (task, "DPPF")}):
                every = [self.runs(task, name, lr) for name in THREE]
                if all(every):
                    best = [best_rate(self.runs(task, name)) for name in THREE]
                    last = [
                        f"**{spread(each, 'accuracy')}**" if lr == own else spread(each, "accuracy")
                        for each, own in zip(every, best, strict=True)
                    ]
                    early = [spread(each, "best_epoch") for each in every]
                    rows.append([f"{model}, {lr:g}", *last, *early])
        names = ("sync", "local", "DPPF")
        return markdown(["model, rate", *names, *(f"{name}, early" for name in names)], rows)

    def settings(self) -> str:
        """Other numbers of workers, periods and data, at one learning rate."""
        rows = []
        for name, task in SETTINGS.items():
            for redrawn in (0.0, 0.2):
                every = [self.runs(replace(task, redrawn=redrawn), each) for each in THREE[1:]]
                cells = [spread(each, "accuracy") for each in every]
                rows.append([name, f"{redrawn:.0%}", *cells])
        return markdown(["CNN", "random labels", *HEADINGS[1:]], rows)

    def variants(self, names: dict[str, str], tasks: dict[str, tuple[Task, float]]) -> str:
        """Points of accuracy above `dppf(4)`, seed by seed."""
        rows = [
            [title, *(self._gain(name, *task) for task in tasks.values())]
            for title, name in names.items()
        ]
        return markdown(["in place of `dppf(4)`", *tasks], rows)

    def _gain(self, name: str, task: Task, lr: float) -> str:
        base = {run["seed"]: run["accuracy"] for run in self.runs(task, "DPPF", lr)}
        gains = [100 * (run["accuracy"] - base[run["seed"]]) for run in self.runs(task, name, lr)]
        return f"{round(fmean(gains), 1) + 0:+.1f} ± {stdev(gains):.1f}"


def all_tables() -> list[str]:
    """Return the tables in the order of the page."""
    made = Tables(store.read(RESULTS))
    cnn = {f"CNN, {part:.0%}": (replace(DIGITS, redrawn=part), SGD[0]) for part in PARTS}
    vit = {f"ViT, {part:.0%}": (replace(VIT, redrawn=part), ADAMW[0]) for part in PARTS}
    more = {"CNN, 40%": (replace(DIGITS, redrawn=0.4), SGD[0])}
    more |= {f"Fashion, {part:.0%}": (replace(FASHION, redrawn=part), 0.03) for part in PARTS}
    variants = made.variants(METHODS, cnn | more), made.variants(WIDTHS, cnn | vit)
    return [made.by_rate(), made.best(), made.settings(), *variants]


if __name__ == "__main__":
    print("\n\n".join(all_tables()))
