"""Checks that ``auto()`` measures its link, tells data that differ, and changes its method.

What it chooses on the real link depends on the clock. So the other checks give it a link.
"""

from dataclasses import replace

import torch

from consensus_opt import auto
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task
from consensus_opt.verify.ranks import compare_histories

_SLOW = auto(link=30, max_gap=0.05)
"""With this gap, any number of workers takes local steps."""
_STEPS, _IDENTICAL_STEPS = 18, 3
_CLOSE = 0.5
"""A worker has to end within this share of its way from where exact gradients would take it."""


def check(job: VerifyJob, train: Trainer, is_slow: bool, has_unequal_data: bool = False) -> str:
    """Train; on a slow link, the workers must take local steps unless their data differ."""
    shapes = [(16 * job.replica_size, 256)] * 3
    method = _SLOW if is_slow else auto()
    task = Task(method, torch.float32, shapes, _STEPS, job.replica_size, has_uneven_columns=True)
    task = replace(task, has_unequal_data=has_unequal_data)
    history = train(job, task).history
    start = [seen[: _IDENTICAL_STEPS + 1] for seen in history]
    faults = [
        compare_histories(job, start, job.world.size),
        compare_histories(job, history, job.replica_size),
    ]
    for layer, seen in enumerate(history):
        exact = -task.gradients(layer, job.workers).mean(1).sum(0).flatten()
        error = float((seen[-1] - exact).norm() / exact.norm())
        if not error <= _CLOSE:
            faults.append(f"layer {layer} ends {error:.0%} of its way from the exact result")
    have_differed = bool(compare_histories(job, history, job.world.size))
    if is_slow and have_differed == has_unequal_data:
        faults.append(f"the workers have {'' if have_differed else 'not '}taken local steps")
    return next(filter(None, faults), "")
