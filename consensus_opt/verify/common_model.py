"""Checks the model that a script evaluates and saves under ``consensus-opt run --method``.

The script trains twice, and only the second time looks at its model before the end. All ranks must
see the same bits, close to the workers' mean, and export what they evaluate. Looking must not
change the training.
"""

import gc
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import difference
from consensus_opt.verify.prefix import STEPS, as_under_run
from consensus_opt.verify.ranks import compare_tensors, mean_of_ranks
from consensus_opt.verify.scripts import Script
from consensus_opt.verify.unedited import OPTIMIZERS, task_for

_EVALUATES_FIRST = 3, 10
_EXPORTS_FIRST = 6, 14
_RANK_0_ALONE = 8
"""The script looks after so many steps. At 10, one rank's statistics have just overflowed."""
_LARGEST_LAG = 2.5
"""A layer's distance from the workers' mean, in lengths of a worker's largest update.

Simulations of 2 to 64 workers reach 1.2, and a model that never moves ends at 3 or more.
"""


class _Look(NamedTuple):
    """The flattened tensors that an evaluation has used and that an export holds, by name."""

    evaluated: dict[str, Tensor]
    exported: dict[str, Tensor]


class _Run(NamedTuple):
    """The weights of each layer and BatchNorm's statistics in all steps, and the looks by step."""

    history: list[Tensor]
    statistics: Tensor
    looks: dict[int, _Look]


def check(job: VerifyJob, kind: type[Script]) -> str:
    """Return this rank's first fault; collective."""
    task = task_for(job, kind, OPTIMIZERS["SGD"])
    with as_under_run(job, has_method=True):
        blind = _train(job, kind(job, task), is_looking=False)
        looking = _train(job, kind(job, task), is_looking=True)
    gc.collect()  # idle gloo groups cost CPU time

    evaluated = {
        (name, step): values
        for step, look in looking.looks.items()
        for name, values in look.evaluated.items()
    }
    unequal = compare_tensors(job, evaluated, job.world.size)
    faults = [
        _compare_trainings(looking, blind),
        unequal and f"the ranks evaluate different models: {unequal}",
        _compare_exports(looking),
        _compare_with_mean(job, looking),
    ]
    return next(filter(None, faults), "")


def _train(job: VerifyJob, script: Script, is_looking: bool) -> _Run:
    looks = {}
    statistics = []
    for step in range(STEPS):
        if is_looking and step in (*_EVALUATES_FIRST, *_EXPORTS_FIRST):
            looks[step] = _look(script, step)
        if is_looking and step == _RANK_0_ALONE and job.rank == 0 and script.may_look_alone:
            _look(script, step)
        script.backward(step)
        script.update()
        statistics.append(script.model.statistics())
    looks[STEPS] = _look(script, STEPS)
    run = _Run(script.model.history(), torch.stack(statistics).cpu(), looks)
    script.close()
    return run


def _look(script: Script, step: int) -> _Look:
    """Evaluate and export; whichever comes first has to bring the common model."""
    earlier = script.export() if step in _EXPORTS_FIRST else None
    layers = script.evaluate(step)
    evaluated = {f"layers.{layer}.weight": weight for layer, weight in enumerate(layers)}
    for name, buffer in script.model.norm.named_buffers("norm"):
        evaluated[name] = buffer.flatten().cpu().clone()
    exported = earlier or script.export()
    return _Look(evaluated, {name: each.flatten() for name, each in exported.items()})


def _compare_exports(run: _Run) -> str:
    for step, (evaluated, exported) in run.looks.items():
        for name, values in evaluated.items():
            if fault := difference(exported[name][None], values[None], first_step=step):
                return f"the saved {name} differs from the evaluated one {fault}"
    return ""


def _compare_trainings(looking: _Run, blind: _Run) -> str:
    for layer, (found, expected) in enumerate(zip(looking.history, blind.history, strict=True)):
        if fault := difference(found, expected):
            return f"looking at the model has changed the training of layer {layer} {fault}"
    seen, unseen = (run.statistics.nan_to_num(0.0, 0.0, 0.0) for run in (looking, blind))
    fault = difference(seen, unseen, first_step=1)
    return fault and f"looking at the model has changed BatchNorm's statistics {fault}"


def _compare_with_mean(job: VerifyJob, run: _Run) -> str:
    """Require a model that follows the training, since a stale one is common too; collective."""
    own = [seen.float() for seen in run.history]
    means = [mean_of_ranks(job, seen) for seen in own]
    updates = mean_of_ranks(job, torch.stack([seen.diff(dim=0).norm(dim=1).max() for seen in own]))
    for layer, (mean, update) in enumerate(zip(means, updates, strict=True)):
        for step, look in run.looks.items():
            lag = float((look.evaluated[f"layers.{layer}.weight"] - mean[step]).norm() / update)
            if not lag <= _LARGEST_LAG:
                return f"after step {step}, layer {layer} is {lag:.3g} steps from the workers' mean"
    return ""
