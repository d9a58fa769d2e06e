"""The first factor: how many steps a contender needs for DDP's loss.

Every run has a whole schedule. The network changes no loss, so no link is throttled here.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.common import store
from benchmarks.common.store import Run
from benchmarks.common.tasks import TASKS, Task, loss
from benchmarks.race.contenders import DDP, FP16, OURS, Training
from consensus_opt import Method, streaming
from consensus_opt.simulation import Simulation

TUNING = {"seed": 0, "length": 0.5}
AT_DDPS_RATE = (FP16, OURS)
SEEDS = {"language_model": (3, 4, 5), "resnet": (3, 4, 5), "distilgpt2": (3,)}
SHORTER, LONGER = 0.75, 1.5
TIE = 0.002
"""A loss this close to DDP's counts as the same."""
_LINE = "{task}, {name}, {workers} workers, rate {lr}, seed {seed}, length {length}: loss {loss}"


def select(runs: Sequence[Run], **wanted: Any) -> list[Run]:
    """Return the runs that have these values."""
    return [run for run in runs if wanted.items() <= run.items()]


def best_rate(runs: Sequence[Run], task: str, name: str) -> float:
    """Return the learning rate that tuning found, or else the task's."""
    tried = select(runs, task=task, name=DDP if name in AT_DDPS_RATE else name, **TUNING)
    return min(tried, key=lambda run: run["loss"])["lr"] if tried else TASKS[task].lr


def by_seed(runs: Sequence[Run], task: str, name: str, **other: Any) -> dict[int, float]:
    """Return the reported losses: of two workers at their best rate, unless `other` differs."""
    wanted = {"workers": 2, "lr": best_rate(runs, task, name), "length": 1, **other}
    return {run["seed"]: run["loss"] for run in select(runs, task=task, name=name, **wanted)}


def gaps(runs: Sequence[Run], task: str, name: str, **other: Any) -> list[float]:
    """Return the loss above DDP's, for each seed."""
    ddp = by_seed(runs, task, DDP)
    own = by_seed(runs, task, name, **other)
    return [own[seed] - ddp[seed] for seed in own if seed in ddp]


def steps_needed(runs: Sequence[Run], task: str, name: str, **other: Any) -> float | None:
    """Return the steps to DDP's loss over DDP's steps; None where runs are missing.

    The loss is interpolated in the logarithm of the length. Nothing is extrapolated: the result is
    `SHORTER` at least, and infinite where the `LONGER` schedule does not reach the loss.
    """
    if not (above := gaps(runs, task, name, **other)):
        return None
    if abs(gap := fmean(above)) <= TIE:
        return 1.0
    length, full = LONGER if gap > 0 else SHORTER, by_seed(runs, task, name, **other)
    if not (second := by_seed(runs, task, name, length=length, **other)):
        return None
    gain = fmean(full[seed] - second[seed] for seed in second)
    if gain / gap < 1:
        return math.inf if gap > 0 else SHORTER
    return length ** (gap / gain)


def plan(runs: Sequence[Run], task: str, name: str) -> Iterator[Run]:
    """Yield the settings of a contender's runs; each must be in `runs` before the next is asked."""
    own = {"task": task, "name": name, "workers": 2}
    if name not in AT_DDPS_RATE:
        yield {**own, "lr": TASKS[task].lr, **TUNING}
        for factor in (2, 0.5):
            best = None
            while best != (best := best_rate(runs, task, name)):
                yield {**own, "lr": factor * best, **TUNING}
    for workers in (2, 8) if (task, name) == ("language_model", OURS) else (2,):
        own |= {"workers": workers, "lr": best_rate(runs, task, name)}
        for seed in SEEDS[task]:
            yield {**own, "seed": seed, "length": 1}
        if abs(gap := fmean(gaps(runs, task, name, workers=workers))) > TIE:
            yield {**own, "seed": SEEDS[task][0], "length": LONGER if gap > 0 else SHORTER}


def make(file: Path, tasks: Sequence[str], names: Sequence[str]) -> None:
    """Add the runs that the file lacks, one by one; a collective call of two ranks."""
    runs = store.read(file)
    for task, name in product(tasks, names):
        for settings in plan(runs, task, name):
            if not select(runs, **settings):
                runs.append({**settings, "loss": final_loss(**settings)})
                if dist.get_rank() == 0:
                    store.write(file, runs)
                    print(_LINE.format(**runs[-1]), flush=True)


def final_loss(task: str, name: str, workers: int, lr: float, seed: int, length: float) -> float:
    """Return the held-out loss after a whole schedule, on all ranks; a collective call."""
    full = TASKS[task]
    scaled = replace(full, lr=lr, steps=round(length * full.steps), warm_up=full.warm_up / length)
    model, found = None, torch.zeros(())
    if workers == dist.get_world_size():
        training = Training(name, scaled, seed, buckets=1)
        list(training.steps())
        model = training.finish()
    if dist.get_rank() == 0:
        found += scaled.held_out_loss(model or simulate(scaled, streaming(), workers, seed))
    dist.broadcast(found, 0)
    return round(found.nan_to_num(nan=torch.finfo().max).item(), 4)  # JSON has no NaN


def simulate(task: Task, method: Method, workers: int, seed: int) -> torch.nn.Module:
    """Return the mean model of workers that train in this process."""
    torch.manual_seed(seed)
    simulation = Simulation(task.model(), workers, method, task.optimizer, loss)
    schedule = task.schedule(simulation.optimizer)
    for x, y in task.batches(seed, workers):
        simulation.step(x, y)
        schedule.step()
    return simulation.mean()
