"""Checks the model that a script evaluates and saves under ``consensus-opt run --method``.

The script trains twice, and only the second time looks at its model before the end. All ranks must
see the same bits, close to the workers' mean, and export what they evaluate. Looking must not
change the training.
"""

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

type _Looks = dict[tuple[str, int], tuple[Tensor, Tensor]]
"""By name and step, the flattened tensor that an evaluation has used, and the exported one."""


class _Run(NamedTuple):
    """The weights of each layer and BatchNorm's statistics in all steps, and the looks."""

    history: list[Tensor]
    statistics: Tensor
    looks: _Looks


def check(job: VerifyJob, kind: type[Script]) -> str:
    """Return this rank's first fault; collective."""
    task = task_for(job, kind, OPTIMIZERS["SGD"])
    with as_under_run(job, has_method=True):
        blind = _train(job, kind(job, task), is_looking=False)
        looking = _train(job, kind(job, task), is_looking=True)

    evaluated = {key: values for key, (values, _) in looking.looks.items()}
    unequal = compare_tensors(job, evaluated, job.world.size)
    faults = [
        _compare_trainings(looking, blind),
        unequal and f"the ranks evaluate different models: {unequal}",
        _compare_exports(looking),
        _compare_with_mean(job, looking),
    ]
    return next(filter(None, faults), "")


def _train(job: VerifyJob, script: Script, is_looking: bool) -> _Run:
    looks: _Looks = {}
    statistics = []
    for step in range(STEPS):
        if is_looking and step in (*_EVALUATES_FIRST, *_EXPORTS_FIRST):
            looks |= _look(script, step)
        if is_looking and step == _RANK_0_ALONE and job.rank == 0 and script.may_look_alone:
            _look(script, step)
        script.backward(step)
        script.update()
        statistics.append(script.model.statistics())
    looks |= _look(script, STEPS)
    run = _Run(script.model.history(), torch.stack(statistics).cpu(), looks)
    script.close()
    return run


def _look(script: Script, step: int) -> _Looks:
    """Evaluate and export; whichever comes first has to bring the common model."""
    earlier = script.export() if step in _EXPORTS_FIRST else None
    layers = script.evaluate(step)
    evaluated = {f"layers.{layer}.weight": weight for layer, weight in enumerate(layers)}
    for name, buffer in script.model.norm.named_buffers("norm"):
        evaluated[name] = buffer.flatten().cpu().clone()
    exported = earlier or script.export()
    return {(name, step): (each, exported[name].flatten()) for name, each in evaluated.items()}


def _compare_exports(run: _Run) -> str:
    for (name, step), (evaluated, exported) in run.looks.items():
        if fault := difference(exported[None], evaluated[None], first_step=step):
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
        for step in sorted({step for _, step in run.looks}):
            evaluated, _ = run.looks[f"layers.{layer}.weight", step]
            lag = float((evaluated - mean[step]).norm() / update)
            if not lag <= _LARGEST_LAG:
                return f"after step {step}, layer {layer} is {lag:.3g} steps from the workers' mean"
    return ""
