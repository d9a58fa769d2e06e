"""A contender's loss minus the baseline's, and its time to the baseline's final loss."""

import math
from collections.abc import Hashable, Iterator, Sequence
from itertools import product
from statistics import fmean, stdev
from typing import NamedTuple

import numpy as np
from scipy import stats

from benchmarks import network
from benchmarks.common.store import Run
from benchmarks.real_size import rivals
from benchmarks.real_size.jobs import TASKS, Job, on_two_nodes
from benchmarks.real_size.races import ALONE, RACES, Race
from benchmarks.real_size.rivals import FP32, SEEDS, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of

_PERIODIC = "local_sgd", "diloco"


class Gap(NamedTuple):
    """A mean difference from the baseline's loss, its standard error, and its 95 % margin."""

    mean: float
    error: float
    margin: float


class Noise(NamedTuple):
    """The standard deviation of one run's loss, and the degrees of freedom of that estimate."""

    deviation: float
    degrees: int


def loss_of(run: Run) -> float:
    """Return the held-out loss, which is infinite if the training diverged."""
    return math.inf if run["loss"] is None else run["loss"]


def differences(runs: Sequence[Run], task: str, contender: Contender) -> list[float]:
    """Return the loss minus the baseline's, for each seed with which both have run."""
    pairs = ([run_of(each.job(task, seed), runs) for each in (contender, FP32)] for seed in SEEDS)
    return [loss_of(own) - loss_of(baseline) for own, baseline in pairs if own and baseline]


def trial_difference(runs: Sequence[Run], task: str, trial: Contender) -> float | None:
    """Return a trial's loss minus that of the task's first trial, if both have run."""
    pair = trial, rivals.TRIALS[on_two_nodes(task)][0]
    own, baseline = (run_of(each.job(task, TUNING_SEED), runs) for each in pair)
    return loss_of(own) - loss_of(baseline) if own and baseline else None


def noise(losses: Sequence[tuple[Hashable, int, float]]) -> Noise:
    """Return the scatter that neither methods nor seeds explain (a two-way analysis of variance).

    Each entry has a method, a seed and a loss.
    """
    effects = dict.fromkeys(effect for entry in losses for effect in entry[:2])
    design = np.array([[effect in entry[:2] for effect in effects] for entry in losses], float)
    values = np.array([loss for *_, loss in losses])
    fitted, _, rank, _ = np.linalg.lstsq(design, values, rcond=None)
    degrees = len(values) - int(rank)
    squares = float(np.sum((values - design @ fitted) ** 2))
    return Noise(math.sqrt(squares / degrees) if degrees else math.nan, degrees)


def noise_of(runs: Sequence[Run], task: str) -> Noise:
    """Return the noise of a task. The repeated baseline counts as a second run of the baseline."""
    repeated = rivals.REPEATED[task]
    losses = []
    for contender, seed in product([FP32, repeated, *rivals.compared(task)], SEEDS):
        run = run_of(contender.job(task, seed), runs)
        if run and run["loss"] is not None:
            losses.append((FP32 if contender == repeated else contender, seed, run["loss"]))
    return noise(losses) if losses else Noise(math.nan, 0)


def gap(own: Sequence[float], noise: Noise) -> Gap:
    """Return the mean of some differences between two runs.

    Few seeds can agree by chance, so their own scatter counts only if it exceeds the task's noise.
    """
    mean = fmean(own)
    if not math.isfinite(mean) or not noise.degrees:
        return Gap(mean, math.nan, math.nan)
    deviation = max(math.sqrt(2) * noise.deviation, stdev(own) if len(own) > 1 else 0)
    error = deviation / math.sqrt(len(own))
    return Gap(mean, error, float(stats.t.ppf(0.975, noise.degrees)) * error)


def gap_of(runs: Sequence[Run], task: str, contender: Contender) -> Gap | None:
    own = differences(runs, task, contender)
    return gap(own, noise_of(runs, task)) if own else None


def step_factor(runs: Sequence[Run], task: str, difference: float) -> float:
    """Return the factor on the steps that would make up for a difference in the loss.

    We take the loss to fall with the logarithm of the steps, as fast as that of the baseline does.
    Unless the tuning's seed has a baseline of the usual length, the other seeds stand in for it.
    """
    length = rivals.STRETCHED[task]
    stretched = run_of(FP32.longer(length).job(task, TUNING_SEED), runs)
    usual = runs_of([FP32.job(task, TUNING_SEED)], runs)
    usual = usual or runs_of((FP32.job(task, seed) for seed in SEEDS), runs)
    if not stretched or not usual:
        return math.nan
    return length ** (difference / (fmean(map(loss_of, usual)) - loss_of(stretched)))


def step_seconds(run: Run) -> float:
    """Return the mean time of a step after the first epoch, which has costs that come only once."""
    return fmean(run["training"][1:]) / Job.of(run).iterations


def job_seconds(run: Run, alone: Run, steps: float) -> float:
    """Return the time that a timed job would take with so many steps.

    Local SGD and DiLoCo send the model in fp32 in their first round and to evaluate it, which
    streaming can avoid. So beside their steps, they are charged only what `alone` pays, the job
    without a network.
    """
    charged = alone if run["method"] in _PERIODIC else run
    fixed = charged["seconds"] - Job.of(charged).steps * step_seconds(charged)
    return fixed + steps * step_seconds(run)


class Timed(NamedTuple):
    """A race, and the run of each contender."""

    race: Race
    runs: dict[Contender, Run]

    @property
    def bandwidth(self) -> float:
        """The bytes/s that `check` would measure, which exclude TCP's headers."""
        return self.race.mbit * 1e6 / 8 * network.PAYLOAD

    @property
    def link(self) -> float:
        """The time of an fp32 all-reduce between two nodes, in steps without a network."""
        size = 4 * TASKS[self.race.task].parameters
        return size / self.bandwidth / step_seconds(self.runs[ALONE])

    def seconds(self, contender: Contender, factor: float = 1) -> float:
        """Return the time of a contender's whole job, with this factor on its steps."""
        steps = factor * contender.job(self.race.task, self.race.seed).steps
        return job_seconds(self.runs[contender], self.runs[ALONE], steps)


def timed(runs: Sequence[Run], races: Sequence[Race] = RACES) -> Iterator[Timed]:
    """Yield those of the races that have run."""
    for race in races:
        found = race.runs_in(runs)
        if found:
            others = {one: run_of(race.job(one), runs) for one in race.extrapolated}
            yield Timed(race, {each: run for each, run in others.items() if run} | found)
