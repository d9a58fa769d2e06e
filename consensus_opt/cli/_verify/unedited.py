"""Checks a script that trains under ``consensus-opt run --method controlled_streaming``.

The reference is each worker training alone with a plain optimizer, whose updates do not depend on
the weights. Rounds must leave the mean of those trainings as it is, and keep the workers much
closer to it. That holds whatever the controller decides, and however an engine cuts the model.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt import controlled_streaming
from consensus_opt.cli._verify.job import VerifyJob
from consensus_opt.cli._verify.model import CPU, LOSS_SCALE, Data, Task, difference, peaks, rounding
from consensus_opt.cli._verify.prefix import STEPS, as_under_run
from consensus_opt.cli._verify.ranks import compare_histories, compare_tensors
from consensus_opt.cli._verify.scripts import Script, from_rank_0
from consensus_opt.methods.tuning import AWAITED_PLATEAU

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "SGD": partial(torch.optim.SGD, lr=0.25, momentum=0.5),
    # With this eps, the update does not hang on the last bit of a gradient that is nearly 0.
    "fused AdamW": partial(torch.optim.AdamW, lr=0.25, eps=0.01, weight_decay=0.0, fused=True),
}
_SHAPES = (48, 256), (33, 257), (4_001,), (16, 8, 3, 3)
_SAVED_STEP = 4
_OVERFLOWS = 2, 9
_MOST_DISTANCE = 0.75
"""Of the distance that a worker would have from the mean without rounds."""
_LARGEST_LAG = 16.0
_TYPICAL_LAG = 5.0
"""More than two workers quantize their mean too, so it is off by some of its own updates.

Simulations of 3 to 64 workers reach 6.5 in a single weight, and 2.4 in the norm of a layer.
"""


class _Run(NamedTuple):
    """What a script has left on this rank.

    Attributes:
        first_step: The number of steps that its checkpoint had taken.
        history: For each layer, its flattened weights after 0, 1, ... steps.
        statistics: The buffers before and after the last update.
        settings: By step, those of Adam's settings that the method rescales.
        loss_scale: The one with which it has ended.
    """

    first_step: int
    history: list[Tensor]
    statistics: tuple[Tensor, Tensor]
    settings: dict[int, dict[str, Any]]
    loss_scale: float


def check(job: VerifyJob, kind: type[Script], inner: Callable[[Any], Any]) -> str:
    """Train to the end, and again from a checkpoint; return this rank's first fault; collective."""
    method = controlled_streaming()
    task = Task(method, kind.dtype, _SHAPES, STEPS, job.replica_size, inner, _OVERFLOWS, True)
    with as_under_run(job, has_method=True):
        whole, checkpoint = _train(kind(job, task))
        resumed, _ = _train(kind(job, task), checkpoint)
    gc.collect()  # idle gloo groups cost CPU time

    alone = _Alone(job, task, kind)
    expected = alone.train(whole)
    saved = [seen[_SAVED_STEP].float() for seen in whole.history], *alone.saved
    alone.load(*(saved if kind.saves_all_workers else from_rank_0(job, saved)))
    at_first = _compare(job, task, whole, *expected)
    after_resume = _compare(job, task, resumed, *alone.train(resumed))
    return at_first or (after_resume and f"after a resume, {after_resume}")


def _train(script: Script, checkpoint: Any = None) -> tuple[_Run, Any]:
    """Take all remaining steps; without a checkpoint, save one on the way and return it."""
    first_step = 0 if checkpoint is None else _SAVED_STEP
    if checkpoint is not None:
        script.load(checkpoint)
    settings: dict[int, dict[str, Any]] = {}

    def note_settings(optimizer: Any, *_: Any) -> None:
        group = optimizer.param_groups[0]
        if "betas" in group:
            highest = AWAITED_PLATEAU * optimizer.defaults["lr"]
            settings[step] = {"lr": min(float(group["lr"]), highest), "betas": group["betas"]}

    script.inner.register_step_pre_hook(note_settings)
    for step in range(first_step, STEPS):
        if step == _SAVED_STEP and checkpoint is None:
            checkpoint = script.save()
        script.backward(step)
        before = script.model.statistics()
        script.update()
    statistics = before.cpu(), script.model.statistics().cpu()
    with torch.no_grad():
        script.module(STEPS, 0)
    run = _Run(first_step, script.model.history(), statistics, settings, script.loss_scale())
    script.close()
    return run, checkpoint


class _Alone:
    """This rank's worker without rounds, with an optimizer that is not fused.

    Attributes:
        saved: The optimizer's state and the loss scale at the step of the checkpoint.
    """

    def __init__(self, job: VerifyJob, task: Task, kind: type[Script]) -> None:
        self._job = job
        self._task = task
        self._averages_first_step = kind.averages_first_step
        self._data = [Data(task, layer, CPU) for layer in range(len(task.shapes))]
        self._weights = torch.zeros(sum(task.sizes))
        self._optimizer = task.inner([self._weights])
        self._optimizer.param_groups[0]["fused"] = None
        self._loss_scale = float(LOSS_SCALE)

    def load(self, layers: list[Tensor], state: dict[str, Any], loss_scale: float) -> None:
        self._weights.copy_(torch.cat(layers))
        self._optimizer.load_state_dict(state)
        self._loss_scale = loss_scale

    def train(self, run: _Run) -> tuple[Tensor, float]:
        """Return the weights after each step of this run, and the final loss scale."""
        job = self._job
        history = [self._weights.clone()]
        for step in range(run.first_step, STEPS):
            if step == _SAVED_STEP:
                self.saved = deepcopy(self._optimizer.state_dict()), self._loss_scale
            if step in self._task.overflows and job.worker == job.workers - 1:
                self._loss_scale /= 2
            else:
                is_averaged = step == run.first_step and self._averages_first_step
                size = job.world.size if is_averaged else job.replica_size
                self._weights.grad = self._mean_gradient(step, size)
                self._optimizer.param_groups[0].update(run.settings.get(step, {}))
                self._optimizer.step()
            history.append(self._weights.clone())
        return torch.stack(history), self._loss_scale

    def _mean_gradient(self, step: int, size: int) -> Tensor:
        first = self._job.rank // size * size
        total = torch.zeros_like(self._weights)
        for rank in range(first, first + size):
            total += torch.cat([data.of_rank(rank, step).flatten() for data in self._data])
        return total / size


def _compare(job: VerifyJob, task: Task, run: _Run, alone: Tensor, loss_scale: float) -> str:
    """Return the first fault of a run; collective."""
    buffers = {("a buffer", STEPS): run.statistics[1]}
    faults = [
        compare_histories(job, run.history, job.replica_size, run.first_step),
        _compare_weights(job, task, run, alone),
        _unless_averaged(compare_histories(job, run.history, job.world.size, STEPS)),
        _unless_averaged(compare_tensors(job, buffers, job.world.size)),
        _compare_buffers(job, task, *run.statistics),
    ]
    if run.loss_scale != loss_scale:
        faults.append(f"the loss scale is {run.loss_scale:g}, and should be {loss_scale:g}")
    return next(filter(None, faults), "")


def _unless_averaged(fault: str) -> str:
    return fault and f"the last step has not averaged the workers: {fault}"


def _compare_weights(job: VerifyJob, task: Task, run: _Run, alone: Tensor) -> str:
    """Compare the workers' mean, and this one's distance from it, layer by layer; collective."""
    found = torch.cat(run.history, 1)[run.first_step :].float()
    own = torch.stack([found, alone])
    means = _mean_of_ranks(job, own)
    layers = zip(torch.split(own, task.sizes, 2), torch.split(means, task.sizes, 2), strict=True)
    for layer, (weights, mean) in enumerate(layers):
        if fault := difference(weights[0, :1], weights[1, :1], first_step=run.first_step):
            return f"layer {layer} starts from other weights, {fault}"
        rounded = rounding(task.dtype) * peaks(weights[1])
        if fault := _beyond_lag(job, mean[0], mean[1], rounded, run.first_step):
            return f"the workers' mean of layer {layer} differs from plain training {fault}"
        distance, without_rounds = (weights - mean)[:, -2].norm(dim=1).tolist()
        if not distance <= _MOST_DISTANCE * without_rounds:
            return (
                f"the rounds do not hold layer {layer} together: after step {STEPS - 1} it is "
                f"{distance:.3g} from the workers' mean, and {without_rounds:.3g} without rounds"
            )
    return ""


def _beyond_lag(
    job: VerifyJob, found: Tensor, expected: Tensor, rounded: Tensor, first_step: int
) -> str:
    """Compare the workers' mean of a layer, of which two workers change only the last bits."""
    tolerance = rounded
    if job.workers > 2:
        updates = expected.diff(dim=0)
        is_typical = (found - expected).norm(dim=1) <= _TYPICAL_LAG * updates.norm(dim=1).max()
        tolerance = rounded + is_typical * _LARGEST_LAG * updates.abs().max()
    return difference(found, expected, tolerance, first_step)


def _compare_buffers(job: VerifyJob, task: Task, before: Tensor, after: Tensor) -> str:
    expected = _mean_of_ranks(job, before)
    if torch.allclose(after, expected, rtol=rounding(task.dtype)):
        return ""
    return f"the final buffers are up to {float((after - expected).abs().max()):.3g} from the mean"


def _mean_of_ranks(job: VerifyJob, values: Tensor) -> Tensor:
    mean = values.flatten().to(job.device, copy=True)
    job.world.mean(mean)
    return mean.cpu().view_as(values)
