"""Checks that ``auto()`` keeps the workers identical, whatever it chooses.

What it chooses on the real link depends on measured times. So two further checks tell it the link.
"""

import torch

from consensus_opt import auto
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task, rounding
from consensus_opt.verify.ranks import compare_histories

FAST, SLOW = 0.1, 30
"""Values of ``auto(link=)``.

For any number of workers, ``auto()`` takes the exact all-reduce on the fast link, and low-rank
gradients on the slow one.
"""
_STEPS = 18
_MOST_ERROR = 0.6
"""The largest relative error that is allowed.

The data are noise, of which low-rank gradients hold back a few steps in their residuals.
"""


def check(job: VerifyJob, train: Trainer, link: float | None = None) -> str:
    """Train, and return the first fault that this rank finds; collective."""
    shapes = [(64 * job.replica_size, 256)] * 3
    task = Task(auto(link=link), torch.float32, shapes, _STEPS, job.replica_size)
    history = train(job, task).history
    if fault := compare_histories(job, [seen[-1:] for seen in history], job.world.size):
        return fault
    allowed = rounding(task.dtype) if link == FAST else _MOST_ERROR
    for layer, seen in enumerate(history):
        exact = -task.gradients(layer, job.workers).mean(1).sum(0).flatten()
        error = float(seen[-1].dist(exact) / exact.norm())
        if not error <= allowed:
            return f"layer {layer} is {100 * error:.2g}% from an exact all-reduce's weights"
    return ""
