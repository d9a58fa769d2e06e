"""Whole trainings on real ranks: which are made, in which order, and what is kept of each.

The network changes no loss, so no link is throttled here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.common import store
from benchmarks.common.store import Run, select
from benchmarks.race import levels
from benchmarks.race.contenders import (
    DDP,
    DILOCO,
    FP16,
    OURS,
    OUTER,
    POWER_SGD,
    SPARSE_LOCO,
    VARIANTS,
    Options,
    Training,
)
from benchmarks.race.tasks import DECAYS, IMAGES, TASKS, WITH_BATCH_NORM, configured

TUNING = {"workers": 2, "seed": 0}
TRIES = {
    "language_model": (4, 0.667),  # shorter runs all end at the loss of pairs of characters
    "resnet": (4, 0.375),
    "vit": (4, 0.375),
    "muon": (4, 0.667),
}
"""How many tries DDP and each rival get, and their share of the steps."""
SEEDS, WORKERS = (3, 4, 5), (2, 8)
LENGTHS = (0.75, 0.5, 0.25)
"""DDP's shorter schedules, which the first seed runs."""
_LINE = "{task}, {name} {variant}, {workers} workers, {settings}, seed {seed} x {length}: {loss}"


def variants(task: str, name: str) -> list[Options]:
    """Return a contender's variants, without those whose period outlasts the training."""
    return [each for each in VARIANTS[name] if each.get("period", 1) <= TASKS[task].steps]


def divisible(tasks: Sequence[str], workers: int) -> list[str]:
    """Return the tasks whose batch so many workers can share."""
    return [task for task in tasks if TASKS[task].batch % workers == 0]


def stand_in(task: str, name: str, workers: int) -> Run:
    """Return whose trainings give the loss of a contender.

    The fp16 hook has DDP's loss. DDP and PowerSGD are linear in the gradients, so that only
    BatchNorm makes their loss depend on how a batch is divided.
    """
    name = DDP if name == FP16 else name
    is_linear = name in (DDP, POWER_SGD) and task not in WITH_BATCH_NORM
    return {"task": task, "name": name, "workers": 2 if is_linear else workers}


def best_settings(runs: Sequence[Run], task: str, name: str) -> Options:
    """Return the best settings that were tried; without tries DDP's, or else the task's."""
    if tried := select(runs, task=task, name=name, **TUNING):
        return min(tried, key=lambda run: run["loss"])["settings"]
    if name != DDP:
        return {**best_settings(runs, task, DDP), **OUTER.get(name, {})}
    decay, given, _ = DECAYS[task]
    return {"lr": TASKS[task].lr, decay: given}


def tries(runs: Sequence[Run], task: str, name: str) -> Iterator[Run]:
    """Yield short runs, each a change to the best before it; none for this package."""
    runs_before = [run for run in runs if run["name"] != name]
    best, (decay, *values) = best_settings(runs_before, task, name), DECAYS[task]
    other_decay = {decay: next(value for value in values if value != best[decay])}
    faster, slower = ({"lr": factor * best["lr"]} for factor in (2, 0.5))
    changes = {
        DDP: [{}, other_decay, faster, slower],
        POWER_SGD: [{}, other_decay, faster, slower],
        DILOCO: [{}, {"outer_lr": 1.0, "outer_momentum": 0.5}, {"outer_momentum": 0.7}, faster],
        SPARSE_LOCO: [{}, {"outer_lr": 0.7}, {"outer_lr": 1.4}, faster],
    }
    own = {"task": task, "name": name, "variant": VARIANTS[name][0], **TUNING}
    (number, length), lowest = TRIES[task], float("inf")
    for change in changes.get(name, [])[:number]:
        yield (run := {**own, "length": length, "settings": {**best, **change}})
        if (found := select(runs, **run)[0]["loss"]) < lowest:
            best, lowest = run["settings"], found


def plan(
    runs: Sequence[Run], task: str, name: str, workers: int, seed: int, most: int
) -> Iterator[Run]:
    """Yield the runs of at `most` so many variants; each must be in `runs` before the next."""
    if workers == TUNING["workers"]:
        yield from tries(runs, task, name)
    own = {"task": task, "name": name, "workers": workers}
    if own != stand_in(task, name, workers):
        return
    lengths = (1, *LENGTHS) if (name, seed) == (DDP, SEEDS[0]) else (1,)
    for variant, length in product(variants(task, name)[:most], lengths):
        settings = best_settings(runs, task, name)
        yield {**own, "variant": variant, "seed": seed, "length": length, "settings": settings}


def make(file: Path, tasks: Sequence[str], names: Sequence[str], seed: int, most: int) -> None:
    """Add the runs that the file lacks, one by one; a collective call of one rank a worker."""
    runs = store.read(file)
    for task, name in product(tasks, names):
        for run in plan(runs, task, name, dist.get_world_size(), seed, most):
            if not select(runs, **run):
                runs.append({**run, **train(run)})
                if dist.get_rank() == 0:
                    store.write(file, [*store.read(file), runs[-1]])
                    print(_LINE.format(**runs[-1]), flush=True)


def train(run: Run) -> Run:
    """Return what a whole schedule reaches, on all ranks; a collective call."""
    task = configured(TASKS[run["task"]], run["settings"], run["length"])
    outer = {key: run["settings"][key] for key in OUTER.get(run["name"], ())}
    training = Training(run["name"], task, run["seed"], {**run["variant"], **outer}, buckets=1)
    list(training.steps())
    model, found = training.finish(), [{}]
    if dist.get_rank() == 0:
        loss = torch.tensor(task.held_out_loss(model)).nan_to_num(nan=torch.finfo().max)
        found[0]["loss"] = round(loss.item(), 4)  # JSON has no NaN
        if run["task"] in IMAGES and run["seed"] in SEEDS:
            found[0]["accuracy"] = round(task.held_out_accuracy(model), 4)
        if run["name"] == OURS:
            found[0]["levels"] = levels.count(training.records)
    dist.broadcast_object_list(found)
    return found[0]
