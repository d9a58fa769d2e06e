"""The jobs of each part of the study. A part uses the runs of another where it can."""

import re
from collections.abc import Iterable, Iterator, Sequence

from benchmarks.common.store import Run, select
from benchmarks.real_size import far_rivals, races, rivals
from benchmarks.real_size.jobs import FAST, OVERFIT, Job
from benchmarks.real_size.rivals import SEEDS, TUNING_SEED

_TRIED = {
    "resnet-epochs": ("--lr 0.005", "--lr 0.01", "--lr 0.02", "--lr 0.04"),
    "vit-epochs": (
        *("--lr 1e-4", "--lr 2e-4", "--lr 4e-4"),
        *("--lr 5e-5 --head-factor 20", "--lr 1e-4 --head-factor 10"),
    ),
    OVERFIT: tuple(f"--weight-decay {each}" for each in (0.03, 0.1, 0.3)),
}
_DECAY = "--weight-decay 0.1"
"""The best one that `tuning` finds."""
_ROUNDS = f"{_DECAY} --period 2"
REGULARIZED = {"fp32": _DECAY, "local_sgd": _ROUNDS, "dppf": _ROUNDS}


def tuning() -> Iterator[Job]:
    """The baseline alone, on a seed of its own."""
    for task, tries in _TRIED.items():
        yield from (Job(task, "torchrun", "fp32", TUNING_SEED, flags=flags) for flags in tries)


def regularized(method: str, seed: int) -> Job:
    """Return a job of a ResNet-50 that overfits. All methods get the baseline's weight decay."""
    return Job(OVERFIT, "torchrun", method, seed, flags=REGULARIZED[method])


def dppf() -> Iterator[Job]:
    return (regularized(method, seed) for seed in SEEDS for method in REGULARIZED)


CLOCK = "clock"
"""This part also has the races. Later parts use their losses."""
FAR_TUNING = "far-tuning"
FAR_CLOCK = "far-clock"
"""The jobs of this part follow from the trials of `FAR_TUNING`."""
PARTS = {
    "scatter": [*rivals.noise()],
    "tuning": [*tuning(), *rivals.trials(), *rivals.step_trials()],
    CLOCK: [race.job(each) for race in races.RACES for each in race.extrapolated],
    "accuracy": [*rivals.losses()],
    "ablations": [*rivals.gradients(), *rivals.dose()],
    "dppf": [*dppf()],
    FAR_TUNING: [*far_rivals.trials()],
    FAR_CLOCK: [],
}


def exact_run_of(job: Job, runs: Sequence[Run]) -> Run | None:
    return next((run for run in runs if Job.of(run) == job), None)


def run_of(job: Job, runs: Sequence[Run]) -> Run | None:
    """Return the run of a job. For one that is not timed, any run of the same training will do."""
    if job.mbit != FAST:
        return exact_run_of(job, runs)
    alike = select(runs, task=job.task, method=job.method, seed=job.seed, length=job.length)
    alike = [run for run in alike if run.get("prefix", "") == job.prefix]
    return next((run for run in alike if _training(run["flags"]) == _training(job.flags)), None)


def _training(flags: str) -> list[str]:
    """Return the flags that change the training."""
    return re.sub(r"--buckets \d+", "", flags.replace(rivals.ESTIMATED.flags, "")).split()


def runs_of(jobs: Iterable[Job], runs: Sequence[Run]) -> list[Run]:
    """Return the runs of those jobs that have one."""
    found = (run_of(job, runs) for job in jobs)
    return [run for run in found if run]
