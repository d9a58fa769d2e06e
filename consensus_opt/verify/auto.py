"""Checks that ``auto()`` measures its link, tells data that differ, and changes its method.

What it chooses on the real link depends on the clock. So the other checks give it a link.
"""

import torch

from consensus_opt import Method, auto
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU, Data, Task
from consensus_opt.verify.ranks import compare_histories

_SLOW = auto(link=30, max_gap=0.05)
"""With this gap, any number of workers takes local steps."""
_STEPS, _IDENTICAL_STEPS = 18, 3
_CLOSE = 0.5
"""A worker has to end within this share of its way from where exact gradients would take it."""


def check_measured(job: VerifyJob, train: Trainer) -> str:
    """Train with whatever the link calls for; collective."""
    return _train(job, train, auto(), has_unequal_data=False)[0]


def check_change(job: VerifyJob, train: Trainer) -> str:
    """On a slow link, identical workers have to go on with local steps; collective."""
    fault, have_differed = _train(job, train, _SLOW, has_unequal_data=False)
    return fault or ("" if have_differed else "the workers have not begun to take local steps")


def check_unequal_data(job: VerifyJob, train: Trainer) -> str:
    """Workers whose data differ have to stay identical; collective."""
    fault, have_differed = _train(job, train, _SLOW, has_unequal_data=True)
    return fault or ("workers with different data have taken local steps" if have_differed else "")


def _train(
    job: VerifyJob, train: Trainer, method: Method, has_unequal_data: bool
) -> tuple[str, bool]:
    """Return what is wrong with the training, and whether the workers have ever differed."""
    shapes = [(16 * job.replica_size, 256)] * 3
    task = Task(
        method, torch.float32, shapes, _STEPS, job.replica_size, has_unequal_data=has_unequal_data
    )
    history = train(job, task).history
    start = [seen[: _IDENTICAL_STEPS + 1] for seen in history]
    faults = [
        compare_histories(job, start, job.world.size),
        compare_histories(job, history, job.replica_size),
    ]
    have_differed = bool(compare_histories(job, history, job.world.size))
    for layer, seen in enumerate(history):
        data = Data(task, layer, CPU)
        exact = -sum(data.of_workers(job.workers, step).mean(0).flatten() for step in range(_STEPS))
        error = float((seen[-1] - exact).norm() / torch.as_tensor(exact).norm())
        if not error <= _CLOSE:
            faults.append(f"layer {layer} ends {error:.0%} of its way from the exact result")
    return next(filter(None, faults), ""), have_differed
