"""Trainings on real ranks, and the measured cost of a tolerance. DDP's runs have no tolerance."""

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean

import numpy as np
import torch.distributed as dist

from benchmarks.common import store
from benchmarks.common.contenders import DDP, STREAMING, Training, evaluate
from benchmarks.common.store import Run, select
from benchmarks.common.tasks import lengthened
from benchmarks.tolerances.prices import Price
from benchmarks.tolerances.tasks import IMAGES, TASKS
from consensus_opt import RoundRecord

SEED = 3
TOLERANCES = (0.5, 1, 3)
LENGTHS = (1, 0.75, 0.5, 0.25)
"""DDP's schedules, between which the one that ends at a given loss is interpolated."""


def _of_ddp(task: str, workers: int) -> Run:
    """Only BatchNorm makes DDP's loss depend on how a batch is divided."""
    return {"task": task, "workers": workers if task == "resnet" else 2, "tolerance": None}


def wanted(tasks: Sequence[str], workers: int) -> Iterator[Run]:
    """Yield the runs that so many ranks make."""
    for task, length in product(tasks, LENGTHS):
        if (run := _of_ddp(task, workers))["workers"] == workers:
            yield {**run, "length": length}
    for task, tolerance in product(tasks, TOLERANCES):
        yield {"task": task, "workers": workers, "tolerance": tolerance, "length": 1}


def make(file: Path, missing: Sequence[Run]) -> None:
    """Add these runs to the file, one by one; a collective call."""
    for run in missing:
        task = lengthened(TASKS[run["task"]], run["length"])
        name = STREAMING if run["tolerance"] else DDP
        training = Training(name, task, SEED, tolerance=run["tolerance"])
        list(training.steps())
        sent = traffic(training.records) if training.records else {}
        training.finish()
        found = {**run, **evaluate(task, training.model.state_dict()), **sent}
        if dist.get_rank() == 0:
            store.write(file, [*store.read(file), found])
            print(found, flush=True)


def traffic(records: Sequence[RoundRecord]) -> Run:
    """Return the fields of `Price` that say what the steps sent."""
    blocking = [record.bits for record in records if record.is_awaited]
    overlapped = [record.bits for record in records if not record.is_awaited]
    return {
        "share": round(fmean(overlapped or [0]), 4),
        "waits": round(len(blocking) / len(records), 4),
        "bits": round(fmean(blocking or [0]), 4),
    }


def price(runs: Sequence[Run], run: Run) -> Price:
    """Return what a run sent and cost. DDP's loss is interpolated in the logarithm of its steps."""
    of_ddp = _of_ddp(run["task"], run["workers"])
    ddp = [select(runs, **of_ddp, length=length)[0] for length in LENGTHS]
    steps = np.exp(-np.interp(run["loss"], [each["loss"] for each in ddp], np.log(LENGTHS)))
    gap = max(0.0, run["loss"] - ddp[0]["loss"])
    points = 100 * (ddp[0]["accuracy"] - run["accuracy"]) if run["task"] in IMAGES else 0.0
    return Price(gap, float(steps), run["share"], run["waits"], run["bits"], max(0.0, points))
