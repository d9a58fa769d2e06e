"""A contender's loss minus the baseline's, and its time to the baseline's final loss."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, stdev
from typing import NamedTuple

from scipy import stats

from benchmarks.common.store import Run
from benchmarks.real_size import rivals
from benchmarks.real_size.jobs import Job
from benchmarks.real_size.rivals import FP32, SEEDS, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of

_PERIODIC = "local_sgd", "diloco"


class Gap(NamedTuple):
    """A mean difference from the baseline's loss, and half the width of its 95 % interval."""

    mean: float
    margin: float


def loss_of(run: Run) -> float:
    """Return the held-out loss, which is infinite if the training diverged."""
    return math.inf if run["loss"] is None else run["loss"]


def differences(
    runs: Sequence[Run], task: str, contender: Contender, seeds: Sequence[int] = SEEDS
) -> list[float]:
    """Return the loss minus the baseline's, for each seed with which both have run."""
    pairs = ([run_of(each.job(task, seed), runs) for each in (contender, FP32)] for seed in seeds)
    return [loss_of(own) - loss_of(baseline) for own, baseline in pairs if own and baseline]


def gap(own: Sequence[float], repeated: Sequence[float]) -> Gap:
    """Return the mean of some differences, given those of the repeated baseline.

    Few seeds can agree by chance, so the interval is at least as wide as the baseline's own noise
    makes it. A method may scatter more than that, so a single seed gives no interval.
    """
    mean = fmean(own)
    if len(own) < 2 or not math.isfinite(mean):
        return Gap(mean, math.nan)
    margin = stats.t.ppf(0.975, len(own) - 1) * stdev(own)
    if repeated:
        noise = math.sqrt(fmean(each**2 for each in repeated))
        margin = max(margin, stats.t.ppf(0.975, len(repeated)) * noise)
    return Gap(mean, float(margin) / math.sqrt(len(own)))


def gap_of(runs: Sequence[Run], task: str, contender: Contender) -> Gap | None:
    own = differences(runs, task, contender)
    return gap(own, differences(runs, task, rivals.REPEATED[task])) if own else None


def step_factor(runs: Sequence[Run], task: str, difference: float) -> float:
    """Return the factor on the steps that would make up for a difference in the loss.

    We take the loss to fall with the logarithm of the steps, as fast as that of the baseline does.
    """
    gains = differences(runs, task, rivals.LONGER, [TUNING_SEED])
    return rivals.LONGER.length ** (difference / -gains[0]) if gains else math.nan


def step_seconds(run: Run) -> float:
    """Return the mean time of a step after the first epoch, which has costs that come only once."""
    return fmean(run["training"][1:]) / Job.of(run).iterations


def job_seconds(run: Run, alone: Run, steps: float) -> float:
    """Return the time that a timed job would take with so many steps.

    Local SGD and DiLoCo send the model in fp32 to evaluate it, which streaming can avoid. So they
    are charged only the evaluations and checkpoints of `alone`, the job without a network.
    """
    seconds = run["seconds"] + (steps - Job.of(run).steps) * step_seconds(run)
    if run["method"] in _PERIODIC:
        seconds -= sum(run["evaluation"]) - sum(alone["evaluation"])
    return seconds
