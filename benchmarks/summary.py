"""Prints from the kept runs how close both methods come to DDP's accuracy with SGD."""

from __future__ import annotations

from statistics import fmean

from benchmarks.common import report, store
from benchmarks.common.store import select
from benchmarks.papers.comparisons import COMPARISONS
from benchmarks.quality import tables
from benchmarks.quality.rows import SEEDS
from benchmarks.quality.tables import Pairs
from benchmarks.quality.tasks import TASKS
from benchmarks.race import report as race
from benchmarks.race.contenders import DDP, METHODS

FURTHER_SEEDS = range(6, 21)
"""The tasks whose results vary most have also run with these."""
WITH_SGD = ("cnn-sgd", "resnet", "wide-resnet", "resnet20", "resnet18")


def paired(task: str, method: str, workers: int = 8) -> Pairs:
    """Return the kept runs of a task of `quality` or of `papers`, each with DDP's."""
    if task in TASKS:
        runs = store.read(race.KEPT.with_name("quality.json"))
        return tables.paired(runs, (*SEEDS, *FURTHER_SEEDS), task, workers, method, real=False)
    runs = select(store.read(race.KEPT.with_name("papers.json")), comparison=task)
    runs = [run | {"accuracy": run["test"]} for run in runs]
    own = select(runs, method=method)
    return [(run, ddp) for run in own for ddp in select(runs, method=DDP, seed=run["seed"])]


def with_sgd() -> str:
    """Return the accuracy of both methods minus DDP's, with the number of seeds in brackets."""
    rows = []
    for task in WITH_SGD:
        pairs = [paired(task, method) for method in METHODS]
        ddp = [run for _, run in pairs[0]]
        model = (TASKS | COMPARISONS)[task].model()
        size = f"{sum(each.numel() for each in model.parameters()) / 1e6:.2g} M"
        steps = ddp[0].get("steps") or TASKS[task].steps
        gaps = (f"{report.spread(tables.gaps(each, 'accuracy'))} ({len(each)})" for each in pairs)
        accuracy = f"{fmean(run['accuracy'] for run in ddp):.1f} %"
        rows.append([task, size, f"{steps:,}", accuracy, *gaps])
    headings = "task", "parameters", "steps", "DDP's accuracy", *(f"`{each}`" for each in METHODS)
    return report.markdown(headings, rows)


if __name__ == "__main__":
    print(with_sgd())
