"""Finds the learning rate that suits DDP, and the steps in which a method reaches DDP's loss.

The speed of the network changes no loss, so these trainings run without a slow link.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean

import torch.distributed as dist

from benchmarks.common import store
from benchmarks.common.store import Run, select
from benchmarks.common.tasks import Task, lengthened
from benchmarks.nodes.pace import paced
from benchmarks.race.contenders import DDP, METHODS, PACED
from benchmarks.race.tasks import TASKS
from benchmarks.race.training import train

TUNING_SEED, SEEDS = 0, (3, 4, 5)
LENGTHS = (1, 1.1, 1.25, 1.5, 2)
"""The schedules that a method tries, as multiples of DDP's steps."""
_LINE = "{task}, {nodes} nodes, {name}, lr {lr}, seed {seed}, length {length}: loss {loss}"


@dataclass(frozen=True)
class Race:
    """A task on a number of nodes, as far as `runs` tell of it."""

    runs: Sequence[Run]
    task: str
    nodes: int

    @property
    def lr(self) -> float:
        """The learning rate of all contenders, which is the best that DDP has tried."""
        tried = select(self.runs, task=self.task, seed=TUNING_SEED)
        return min(tried, key=lambda run: run["loss"])["lr"] if tried else TASKS[self.task].lr

    def settings(self, name: str, length: float, seed: int, link: int | None = None) -> Run:
        """Return what identifies a run."""
        own = {"task": self.task, "nodes": self.nodes, "name": name, "lr": self.lr}
        return {**own, "length": length, "seed": seed, "link": link}

    def gaps(self, name: str, length: float, key: str = "loss") -> list[float]:
        """Return the result minus DDP's for each seed; nothing unless all seeds have run."""
        found = [
            own[key] - ddp[key]
            for seed in SEEDS
            for own in select(self.runs, **self.settings(name, length, seed))
            for ddp in select(self.runs, **self.settings(DDP, 1, seed))
        ]
        return found if len(found) == len(SEEDS) else []

    def length(self, name: str) -> float | None:
        """Return the shortest schedule whose mean loss is at most DDP's, if there is one.

        The fp16 hook is credited with DDP's loss, so that noise cannot cost it further steps.
        """
        if name not in METHODS:
            return 1
        gaps = {length: self.gaps(name, length) for length in LENGTHS}
        return next((each for each in LENGTHS if gaps[each] and fmean(gaps[each]) <= 0), None)

    def timing(self, name: str, link: int) -> Run | None:
        """Return the training of that length which was timed behind this link."""
        length = self.length(name)
        found = length and select(self.runs, **self.settings(name, length, SEEDS[0], link))
        return found[0] if found else None

    def missing(self) -> Iterator[Run]:
        """Yield the trainings that `runs` lack. The result of the first may change the rest."""
        for lr in self.lr, 2 * self.lr, self.lr / 2:
            if not select(self.runs, task=self.task, seed=TUNING_SEED, lr=lr):
                yield self.settings(DDP, 1, TUNING_SEED) | {"lr": lr}
        for name, length, seed in product((DDP, *METHODS), LENGTHS, SEEDS):
            run = self.settings(name, length, seed)
            if length <= (self.length(name) or length) and not select(self.runs, **run):
                yield run


def configured(run: Run) -> Task:
    """Return the task of a run, at its learning rate and length."""
    task = lengthened(replace(TASKS[run["task"]], lr=run["lr"]), run["length"])
    return replace(task, model=partial(paced, task.model)) if run["name"] == PACED else task


def find(file: Path, tasks: Sequence[str]) -> None:
    """Add the trainings that the file lacks, one by one; a collective call."""
    runs = store.read(file)
    for task in tasks:
        while run := next(Race(runs, task, dist.get_world_size()).missing(), None):
            found = train(run["name"], configured(run), run["seed"])
            runs.append({**run, "loss": found["loss"], "accuracy": found["accuracy"]})
            if dist.get_rank() == 0:
                store.write(file, runs)
                print(_LINE.format(**runs[-1]), flush=True)
