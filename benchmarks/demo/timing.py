"""A whole training on real ranks, with its wall-clock time. All functions are collective calls."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import replace
from itertools import pairwise
from statistics import median

import torch
import torch.distributed as dist

from benchmarks.common.contenders import ALONE, CONTENDERS, Training, evaluate
from benchmarks.common.store import Run
from benchmarks.common.tasks import Task

Progress = Callable[[Iterable[int]], Iterable[int]]
_BLOCK, _BLOCKS = 10, 8


def step_seconds(task: Task) -> float:
    """Return how long a step computes while all ranks compute, after loading what they need."""
    _warm_up(task)
    marks = []
    for step in Training(ALONE, replace(task, steps=_BLOCK * _BLOCKS), 0).steps():
        if step % _BLOCK == 0:
            dist.barrier()
            marks.append(time.perf_counter())
    seconds = torch.tensor(median(after - before for before, after in pairwise(marks)) / _BLOCK)
    dist.broadcast(seconds, 0)
    return round(seconds.item(), 4)


def _warm_up(task: Task) -> None:
    """Take two steps with each contender, without logging them as trainings."""
    logging.disable(logging.INFO)
    try:
        for name in CONTENDERS:
            list((training := Training(name, replace(task, steps=2), 0)).steps())
            training.finish()
            del training  # an optimizer logs its summary when it is freed
    finally:
        logging.disable(logging.NOTSET)


def train(name: str, task: Task, seed: int, looks: int = 1, progress: Progress = iter) -> Run:
    """Return the seconds and the result, and a curve of so many points: step, seconds and loss.

    The clock runs from before the model is built until all ranks hold the trained model. The copies
    for the curve are evaluated after that.
    """
    due = {task.steps * look // looks for look in range(1, looks + 1)}
    copies = []
    dist.barrier()
    start = time.perf_counter()
    training = Training(name, task, seed)
    for step in progress(training.steps()):
        if step == task.steps:
            training.finish()
            dist.barrier()
        if step in due:
            seconds = round(time.perf_counter() - start, 2)
            copies.append((step, seconds, deepcopy(training.model.state_dict())))
    curve = []
    for step, seconds, state in copies:
        result = evaluate(task, state)
        curve.append([step, seconds, result["loss"]])
    return {**result, "seconds": seconds, "curve": curve}
