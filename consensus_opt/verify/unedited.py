"""Checks a script that trains under ``consensus-opt run --method controlled_streaming``.

The reference is each worker training alone with a plain optimizer, whose updates do not depend on
the weights. Rounds must leave the mean of those trainings as it is, and keep the workers much
closer to it. That holds whatever the controller decides, and however an engine cuts the model.

The worker that overflows takes that step with a gradient of zero. In its place all workers skip a
later step, and halve their loss scales.
"""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt import controlled_streaming
from consensus_opt.verify.engines import Trained
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU, LOSS_SCALE, Data, Task, difference, peaks, rounding
from consensus_opt.verify.prefix import STEPS, as_under_run
from consensus_opt.verify.ranks import compare_histories, compare_tensors, mean_of_ranks
from consensus_opt.verify.scripts import Script, from_rank_0

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "SGD": partial(torch.optim.SGD, lr=0.25, momentum=0.5),
    # With this eps, the update does not hang on the last bit of a gradient that is nearly 0.
    "fused AdamW": partial(torch.optim.AdamW, lr=0.25, eps=0.01, weight_decay=0.0, fused=True),
}
_SHAPES = (48, 256), (33, 257), (4_001,), (16, 8, 3, 3)
_SAVED_STEP = 5
_OVERFLOWS = 1, 9
_LAST_SCALE = LOSS_SCALE / 2 ** len(_OVERFLOWS)
_SKIP_DELAY = 3
"""All ranks skip the step that comes so many after an overflow."""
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
        saved: The weights that it has evaluated just before its checkpoint, if it has saved one.
        statistics: BatchNorm's buffers before and after the last update.
        tables: The other buffer, at the same times.
        settings: By step, those of Adam's settings that the method rescales.
        loss_scale: The one with which it has ended.
    """

    first_step: int
    history: list[Tensor]
    saved: list[Tensor]
    statistics: tuple[Tensor, Tensor]
    tables: tuple[Tensor, Tensor]
    settings: dict[int, dict[str, Any]]
    loss_scale: float


def task_for(job: VerifyJob, kind: type[Script], inner: Callable[[Any], Any]) -> Task:
    """Return what a script trains: workers with unequal data, of which the last one overflows."""
    method = controlled_streaming()
    return Task(method, kind.dtype, _SHAPES, STEPS, job.replica_size, inner, _OVERFLOWS, True)


def train_without_method(job: VerifyJob, task: Task, kind: type[Script]) -> Trained:
    """Train under ``consensus-opt run`` alone, which quantizes the gradients; collective."""
    with as_under_run(job):
        script = kind(job, task)
        for step in range(task.steps):
            script.backward(step)
            script.update()
        script.evaluate(task.steps)
    return Trained(script.model.history())


def check(job: VerifyJob, kind: type[Script], inner: Callable[[Any], Any]) -> str:
    """Train to the end, and again from a checkpoint; return this rank's first fault; collective."""
    task = task_for(job, kind, inner)
    with as_under_run(job, has_method=True):
        whole, checkpoint = _train(kind(job, task), job.workers)
        resumed, _ = _train(kind(job, task), job.workers, checkpoint)

    alone, state = _train_alone(job, task, kind, whole)
    if kind.saves_all_workers:
        start = [[seen[_SAVED_STEP] for seen in whole.history], state]
    else:
        start = from_rank_0(job, [whole.saved, state])
    resumed_alone, _ = _train_alone(job, task, kind, resumed, start)
    at_first = _compare(job, task, kind, whole, alone)
    after_resume = _compare(job, task, kind, resumed, resumed_alone)
    return at_first or (after_resume and f"after a resume, {after_resume}")


def _train(script: Script, workers: int, checkpoint: Any = None) -> tuple[_Run, Any]:
    """Take all remaining steps; without a checkpoint, save one on the way and return it."""
    first_step = 0 if checkpoint is None else _SAVED_STEP
    if checkpoint is not None:
        script.load(checkpoint)
    settings: dict[int, dict[str, Any]] = {}

    def note_settings(optimizer: Any, *_: Any) -> None:
        group = optimizer.param_groups[0]
        if "betas" in group:
            highest = workers**0.5 * optimizer.defaults["lr"]
            settings[step] = {"lr": min(float(group["lr"]), highest), "betas": group["betas"]}

    script.inner.register_step_pre_hook(note_settings)
    saved = []
    for step in range(first_step, STEPS):
        if step == _SAVED_STEP and checkpoint is None:
            saved = script.evaluate(step)
            checkpoint = script.save()
        script.backward(step)
        before, table = script.model.statistics(), script.model.table.clone()
        script.update()
    statistics = before.cpu(), script.model.statistics().cpu()
    tables = table.cpu(), script.model.table.to(CPU, copy=True)
    with torch.no_grad():
        script.module(STEPS, 0)
    script.export()  # or the log would warn that the script has not saved its final model
    history = script.model.history()
    run = _Run(first_step, history, saved, statistics, tables, settings, script.loss_scale())
    script.close()
    return run, checkpoint


def _train_alone(
    job: VerifyJob, task: Task, kind: type[Script], run: _Run, start: Any = None
) -> tuple[Tensor, Any]:
    """Repeat a run without rounds or fusion, from the weights and the state in ``start``.

    Return the weights after each step, and the optimizer's state at the save.
    """
    data = [Data(task, layer, CPU) for layer in range(len(task.shapes))]
    weights = torch.zeros(sum(task.sizes))
    optimizer = task.inner([weights])
    optimizer.param_groups[0]["fused"] = None
    if start is not None:
        layers, state = start
        weights.copy_(torch.cat(layers))
        optimizer.load_state_dict(state)
    history = [weights.clone()]
    for step in range(run.first_step, STEPS):
        if step == _SAVED_STEP:
            saved = deepcopy(optimizer.state_dict())
        if step - _SKIP_DELAY not in task.overflows:
            is_averaged = step == run.first_step and kind.averages_first_step
            size = job.world.size if is_averaged else job.replica_size
            means = [each.of_ranks(job.rank // size * size, size, step).flatten() for each in data]
            weights.grad = torch.cat(means)
            if step in task.overflows and job.worker == job.workers - 1:
                weights.grad.zero_()
            optimizer.param_groups[0].update(run.settings.get(step, {}))
            optimizer.step()
        history.append(weights.clone())
    return torch.stack(history), saved


def _compare(job: VerifyJob, task: Task, kind: type[Script], run: _Run, alone: Tensor) -> str:
    """Return the first fault of a run; collective."""
    buffers = {("a buffer", STEPS): run.statistics[1]}
    in_weights = compare_histories(job, run.history, job.world.size, STEPS)
    in_buffers = compare_tensors(job, buffers, job.world.size)
    unequal = in_weights or in_buffers
    faults = [
        compare_histories(job, run.history, job.replica_size, run.first_step),
        _compare_weights(job, task, run, alone),
        unequal and f"the last step has not averaged the workers: {unequal}",
        _compare_statistics(job, task, *run.statistics),
        _compare_tables(kind, *run.tables),
    ]
    if run.loss_scale != _LAST_SCALE:
        faults.append(f"the loss scale is {run.loss_scale:g}, and should be {_LAST_SCALE:g}")
    return next(filter(None, faults), "")


def _compare_weights(job: VerifyJob, task: Task, run: _Run, alone: Tensor) -> str:
    """Compare the workers' mean, and this one's distance from it, layer by layer; collective."""
    found = torch.cat(run.history, 1)[run.first_step :].float()
    own = torch.stack([found, alone])
    means = mean_of_ranks(job, own)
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
    job: VerifyJob, found: Tensor, expected: Tensor, tolerance: Tensor, first_step: int
) -> str:
    """Compare the workers' mean of a layer, of which two workers change only the last bits."""
    if job.workers > 2:
        updates = expected.diff(dim=0)
        is_typical = (found - expected).norm(dim=1) <= _TYPICAL_LAG * updates.norm(dim=1).max()
        tolerance = tolerance + is_typical * _LARGEST_LAG * updates.abs().max()
    return difference(found, expected, tolerance, first_step)


def _compare_statistics(job: VerifyJob, task: Task, before: Tensor, after: Tensor) -> str:
    expected = mean_of_ranks(job, before)
    if torch.allclose(after, expected, rtol=rounding(task.dtype)):
        return ""
    return f"the final buffers are up to {float((after - expected).abs().max()):.3g} from the mean"


def _compare_tables(kind: type[Script], before: Tensor, after: Tensor) -> str:
    """Require what rank 0 has written, in the end, and under DDP's rule also before it."""
    for step, table in {STEPS - 1: before, STEPS: after}.items():
        if (step == STEPS or kind.broadcasts_buffers) and not (table == 1).all():
            return f"a buffer is {table[0]:g} after step {step}, and rank 0 has written 1"
    return ""
