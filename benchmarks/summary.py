"""Prints from the kept runs how close the default of `controlled_streaming()` comes to DDP.

The first table compares it with its goals. The second has both methods on the tasks with SGD.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from benchmarks.common import report, store
from benchmarks.common.store import select
from benchmarks.nodes.pace import SECONDS
from benchmarks.papers.comparisons import COMPARISONS
from benchmarks.quality import tables
from benchmarks.quality.rows import SEEDS
from benchmarks.quality.tables import Pairs
from benchmarks.quality.tasks import TASKS
from benchmarks.race import report as race
from benchmarks.race.contenders import DDP, METHODS, STREAMING
from benchmarks.race.steps import Race
from benchmarks.race.tasks import TITLES

LOSS_GOALS = {
    **{(task, 2): 0.005 for task in ("adamw-short", "adamw", "make-run", "language-model")},
    **{(task, 8): 0.03 for task in ("muon", "lamb", "adamax", "rmsprop-momentum")},
}
POINT_GOALS = {"resnet20": 0.5, "resnet18": 1.5}
STEP_GOAL = 1.12
FURTHER_SEEDS = range(6, 21)
"""The tasks whose results vary most have also run with these."""
WITH_SGD = ("cnn-sgd", "resnet", "wide-resnet", *POINT_GOALS)


def paired(task: str, method: str, workers: int = 8) -> Pairs:
    """Return the kept runs of a task of `quality` or of `papers`, each with DDP's."""
    if task in TASKS:
        runs = store.read(race.KEPT.with_name("quality.json"))
        return tables.paired(runs, (*SEEDS, *FURTHER_SEEDS), task, workers, method, real=False)
    runs = select(store.read(race.KEPT.with_name("papers.json")), comparison=task)
    runs = [run | {"accuracy": run["test"]} for run in runs]
    own = select(runs, method=method)
    return [(run, ddp) for run in own for ddp in select(runs, method=DDP, seed=run["seed"])]


def goals() -> str:
    """Return each result beside its goal."""
    headings = "task", "workers", "measure", "result", "goal", "seeds", "bytes ÷ DDP's"
    return report.markdown(headings, list(_goal_rows()))


def _goal_rows() -> Iterator[list[str]]:
    for (task, workers), goal in LOSS_GOALS.items():
        pairs = paired(task, STREAMING, workers)
        judged = _judged(tables.gaps(pairs, "loss"), goal, 3)
        yield [task, str(workers), "loss above DDP's", *judged, tables.fraction(pairs)]
    for task, goal in POINT_GOALS.items():
        pairs = paired(task, STREAMING)
        judged = _judged([-gap for gap in tables.gaps(pairs, "accuracy")], goal, 2)
        yield [task, "8", "points below DDP", *judged, tables.fraction(pairs)]
    for task in "vit", "gpt":
        step = race.paced_step(Race(store.read(race.KEPT), task, 2))
        measure = f"time of a step that sleeps {SECONDS} s, behind link 10"
        yield [TITLES[task], "2", measure, *_judged([step], STEP_GOAL, 2), ""]


def _judged(values: list[float], goal: float, digits: int) -> list[str]:
    verdict = "met" if fmean(values) <= goal else "**missed**"
    return [report.spread(values, digits), f"{goal}: {verdict}", str(len(values))]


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
    print(goals(), with_sgd(), sep="\n\n")
