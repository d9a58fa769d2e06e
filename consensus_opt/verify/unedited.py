"""Checks a script that trains under ``consensus-opt run``, and knows nothing of it.

With identical workers, the checks of an edited script apply. Local SGD stands for all methods with
local steps, because a few lines compute each worker's weights from the data. A training pass has to
see the worker's own weights. An evaluation or an export has to see the mean of the latest round.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt import local_sgd
from consensus_opt.verify.engines import Trained
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task, difference, rounding
from consensus_opt.verify.prefix import as_under_run
from consensus_opt.verify.ranks import compare_tensors
from consensus_opt.verify.scripts import Script

_SHAPES = (48, 256), (33, 257), (4_001,), (16, 8, 3, 3)
_LR, _MOMENTUM = 0.25, 0.5
_PERIOD = 4
_STEPS = 14
"""The number of steps. The last one has no round, and must average the workers all the same."""
_SAVED_STEP = 6
_OVERFLOW = 9
_RANK_0_LOOKS = 10
_ALL_LOOK = 11


class _Run(NamedTuple):
    """What a script has seen on this rank.

    Attributes:
        first_step: The number of steps that its checkpoint had taken.
        trained: The flattened weights in the training pass of each step, from ``first_step`` on.
        evaluated: By step, the flattened weights that an evaluation has seen.
        exported: By step, the model's state dict at that time.
    """

    first_step: int
    trained: Tensor
    evaluated: dict[int, Tensor]
    exported: dict[int, dict[str, Tensor]]


def train(job: VerifyJob, task: Task, kind: type[Script]) -> Trained:
    """Train with a method that keeps the workers identical; collective."""
    with as_under_run(job, task):
        script = kind(job, task)
        for step in range(task.steps):
            script.step(step)
        script.evaluate(task.steps)
    return Trained(script.model.history())


def check_local_steps(job: VerifyJob, kind: type[Script]) -> str:
    """Train to the end, and again from a checkpoint; return this rank's first fault; collective."""
    sgd = partial(torch.optim.SGD, lr=_LR, momentum=_MOMENTUM)
    task = Task(local_sgd(_PERIOD), kind.dtype, _SHAPES, _STEPS, job.replica_size, sgd, [_OVERFLOW])
    with as_under_run(job, task):
        whole, checkpoint = _train(job, kind(job, task))
        resumed, _ = _train(job, kind(job, task), checkpoint)
    at_first, after_resume = (_compare(job, task, kind, run) for run in (whole, resumed))
    return at_first or (after_resume and f"after a resume, {after_resume}")


def _train(job: VerifyJob, script: Script, checkpoint: Any = None) -> tuple[_Run, Any]:
    """Take all remaining steps; without a checkpoint, save one on the way and return it."""
    first_step = 0 if checkpoint is None else _SAVED_STEP
    if checkpoint is not None:
        script.load(checkpoint)
    evaluated, exported = {}, {}
    for step in range(first_step, _STEPS + 1):
        if step == _SAVED_STEP and checkpoint is None:
            checkpoint = script.save()
        looks_alone = step == _RANK_0_LOOKS and job.rank == 0 and script.may_look_alone
        if looks_alone or step in (_ALL_LOOK, _STEPS):
            exported[step] = script.export()
            evaluated[step] = script.evaluate(step)
        if step < _STEPS:
            script.step(step)
    trained = torch.cat(script.model.history(), 1)[first_step:_STEPS]
    script.close()
    return _Run(first_step, trained, evaluated, exported), checkpoint


def _local_sgd(job: VerifyJob, task: Task, kind: type[Script], first_step: int) -> Iterator[Tensor]:
    """Yield all workers' weights after 0, 1, ... steps, for a job that resumes at this step."""
    layers = (task.gradients(layer, job.workers).flatten(2) for layer in range(len(task.shapes)))
    gradients = torch.cat(list(layers), 2)
    weights = momentum = mean = torch.zeros_like(gradients[0])
    for step, gradient in enumerate(gradients):
        if step == first_step and not kind.saves_all_workers:
            weights, momentum = mean, momentum[0].expand_as(momentum)
        yield weights
        is_averaged = step in (0, first_step) and kind.averages_first_step
        updates = torch.ones(job.workers, 1, dtype=torch.bool)
        updates[-1] = step != _OVERFLOW
        new = _MOMENTUM * momentum + (gradient.mean(0) if is_averaged else gradient)
        momentum = new.where(updates, momentum)
        weights = weights - _LR * momentum * updates
        if (step + 1) % _PERIOD == 0 or step + 1 == _STEPS:
            weights = mean = weights.mean(0).expand_as(weights)
    yield weights


def _compare(job: VerifyJob, task: Task, kind: type[Script], run: _Run) -> str:
    """Return the first fault of a run; collective."""
    final = {(name, _STEPS): tensor for name, tensor in run.exported[_STEPS].items()}
    unequal = compare_tensors(job, final, job.world.size)
    own = torch.stack(
        [weights[job.worker] for weights in _local_sgd(job, task, kind, run.first_step)]
    )
    tolerance = rounding(task.dtype) * float(own.abs().max())
    if fault := difference(run.trained, own[run.first_step : _STEPS], tolerance, run.first_step):
        return f"the worker's weights differ from plain local SGD {fault}"
    for step, evaluated in run.evaluated.items():
        mean = own[step if step == _STEPS else step - step % _PERIOD]
        if fault := difference(evaluated[None], mean[None], tolerance, step):
            return f"the evaluated model differs from the workers' latest mean {fault}"
        layers = (run.exported[step][f"layers.{n}.weight"] for n in range(len(task.shapes)))
        exported = torch.cat([layer.flatten() for layer in layers])
        if fault := difference(exported[None], evaluated[None], first_step=step):
            return f"the saved model differs from the evaluated one {fault}"
    return unequal and f"the last step has not averaged the workers: {unequal}"
