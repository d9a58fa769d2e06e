"""The jobs of each part of the study. A part uses the runs of another where it can."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, replace
from itertools import product
from operator import itemgetter
from typing import NamedTuple

from benchmarks.common.report import grouped
from benchmarks.common.store import Run, select
from benchmarks.real_size import races, rivals
from benchmarks.real_size.jobs import FAST, NO_NETWORK, OVERFIT, Job
from benchmarks.real_size.rivals import LINKS, SEEDS, TUNING_SEED


class Ablation(NamedTuple):
    """A job, and the seeds with which it runs."""

    job: Job
    seeds: tuple[int, ...]


class TimedJobs(NamedTuple):
    """One row of the table of times, with the job of each method."""

    task: str
    launcher: str
    link: int
    jobs: dict[str, Job]


QUANTIZED = "quantized_gradients"
STREAMING = "controlled_streaming"
METHODS = QUANTIZED, STREAMING
RATES = {"resnet": {10: 50, 2: 250}, "vit": {10: 100, 2: 500}}
"""The rates in Mbit/s that come close to these links, for each task."""
CLOCKED = {
    ("resnet", "horovodrun"): ("fp32", "fp16", *METHODS),
    ("vit", "deepspeed"): ("fp32", "fp16", *METHODS),
    ("resnet", "torchrun"): ("fp32", "fp16", "PowerSGD", *METHODS),
    ("resnet", "mpirun"): ("fp32", *METHODS),
}
ONE_EPOCH = "--stop-after 1"
_OVER_AN_HOUR = {("resnet", "fp32", 10), ("vit", "fp32", 10), ("vit", "fp16", 10)}
_FAST_HEAD = "--lr 1e-4 --head-factor 10"
VIT = Job("vit", "torchrun", "fp32", 0, flags=_FAST_HEAD)
COMPARED = {
    Job("resnet", "torchrun", "fp32", 0): (*METHODS, "PowerSGD"),
    Job("resnet", "torchrun", "fp32", 0, nodes=4): METHODS,
    VIT: METHODS,
}
"""Each baseline, and the methods that are compared with it."""
ONE_RATE = Job("vit", "deepspeed", "fp32", 0)
"""The recipe of the ViT's timed jobs, which seems to scatter too much to tell the methods apart."""
_REPEATED = "--lr 1.0001e-4 --head-factor 10"
_TIGHT = f"{_FAST_HEAD} --set tolerance=0.25"
ABLATIONS = {
    "fp32": Ablation(VIT, SEEDS),
    "fp32, repeated": Ablation(replace(VIT, flags=_REPEATED), (1, 2)),
    "8 bits": Ablation(replace(VIT, method=QUANTIZED, flags=f"{_FAST_HEAD} --set bits=8"), SEEDS),
    "4 bits": Ablation(replace(VIT, method=QUANTIZED), SEEDS),
    "4 bits, repeated": Ablation(replace(VIT, method=QUANTIZED, flags=_REPEATED), (1,)),
    "streaming, `tolerance=0.25`": Ablation(replace(VIT, method=STREAMING, flags=_TIGHT), SEEDS),
    "streaming": Ablation(replace(VIT, method=STREAMING), SEEDS),
}
"""Jobs and their seeds, which tell the harm of compression from the scatter of repeated runs."""
_TRIED = {
    ("resnet", "torchrun"): ("--lr 0.005", "--lr 0.01", "--lr 0.02", "--lr 0.04"),
    ("vit", "torchrun"): (
        *("--lr 1e-4", "--lr 2e-4", "--lr 4e-4"),
        *("--lr 5e-5 --head-factor 20", _FAST_HEAD),
    ),
    (OVERFIT, "torchrun"): tuple(f"--weight-decay {each}" for each in (0.03, 0.1, 0.3)),
}
_DECAY = "--weight-decay 0.1"
"""The best one that `tuning` finds."""
_ROUNDS = f"{_DECAY} --period 2"
REGULARIZED = {"fp32": _DECAY, "local_sgd": _ROUNDS, "dppf": _ROUNDS}


def tuning() -> Iterator[Job]:
    """The baseline alone, on a seed of its own."""
    for (task, launcher), tries in _TRIED.items():
        yield from (Job(task, launcher, "fp32", TUNING_SEED, flags=flags) for flags in tries)


def with_seeds(jobs: Sequence[Job]) -> Iterator[Job]:
    return (replace(job, seed=seed) for seed in SEEDS for job in jobs)


def beside(baseline: Job, methods: Sequence[str]) -> list[Job]:
    """Return the baseline, and the same job with each method."""
    return [baseline, *(replace(baseline, method=each) for each in methods)]


def accuracy() -> Iterator[Job]:
    """For one seed, all methods get the same weights and batches."""
    for baseline, methods in COMPARED.items():
        yield from with_seeds(beside(baseline, methods))


def scatter() -> Iterator[Job]:
    """The methods with `ONE_RATE`, and one seed of its baseline under another engine."""
    yield from with_seeds(beside(ONE_RATE, METHODS))
    yield replace(ONE_RATE, launcher="torchrun")


def ablations() -> Iterator[Job]:
    """The ViT with less compression, and repeated with a learning rate that differs by 0.01 %."""
    return (replace(job, seed=seed) for job, seeds in ABLATIONS.values() for seed in seeds)


def timed(task: str, launcher: str, method: str, link: int) -> Job:
    """Return a timed job. Each link has its own seed, so both count for the accuracy too."""
    flags = ONE_EPOCH if (task, method, link) in _OVER_AN_HOUR else ""
    return Job(task, launcher, method, LINKS.index(link), mbit=RATES[task][link], flags=flags)


def limit(task: str, launcher: str) -> Job:
    """Return the job without a network.

    DeepSpeed's engine takes time even on one rank, so its job keeps the launcher. All others are
    plain Python processes.
    """
    return Job(task, launcher if launcher == "deepspeed" else "python", NO_NETWORK, 0)


def timed_rows() -> Iterator[TimedJobs]:
    """Yield the jobs of each row of the table of times."""
    for link, ((task, launcher), methods) in product(LINKS, CLOCKED.items()):
        jobs = {each: timed(task, launcher, each, link) for each in methods}
        yield TimedJobs(task, launcher, link, {NO_NETWORK: limit(task, launcher), **jobs})


def clock() -> Iterator[Job]:
    return (job for row in timed_rows() for job in row.jobs.values())


def low_rank() -> Iterator[Job]:
    """PowerSGD with a low rank and an early start, and streaming right after it, by the clock."""
    for method in ("PowerSGD of rank 4", "controlled_streaming"):
        job = timed("resnet", "torchrun", method, link=10)
        yield replace(job, flags="--no-broadcast-buffers")


def regularized(method: str, seed: int) -> Job:
    """Return a job of a ResNet-50 that overfits. All methods get the baseline's weight decay."""
    return Job(OVERFIT, "torchrun", method, seed, flags=REGULARIZED[method])


def dppf() -> Iterator[Job]:
    return with_seeds([regularized(method, SEEDS[0]) for method in REGULARIZED])


_ONCE = (
    rivals.noise,
    rivals.trials,
    rivals.step_trials,
    races.all_reduces,
    rivals.losses,
    rivals.gradients,
    rivals.dose,
)
_IN_EPOCHS = tuning, clock, low_rank, accuracy, ablations, scatter, dppf
PARTS = {part.__name__: part for part in (*_ONCE, *_IN_EPOCHS)}


def run_of(job: Job, runs: Sequence[Run]) -> Run | None:
    """Return the run of a job. For one that is not timed, a run behind any link will do."""
    wanted = asdict(job)
    if job.mbit == FAST:
        del wanted["mbit"]
    return next(iter(select(runs, **wanted)), None)


def runs_of(jobs: Iterable[Job], runs: Sequence[Run]) -> list[Run]:
    """Return the runs of those jobs that have one."""
    found = (run_of(job, runs) for job in jobs)
    return [run for run in found if run]


def complete_runs(row: dict[str, Job], runs: Sequence[Run]) -> Iterator[dict[str, Run]]:
    """Yield the run of each job, for each processor that has timed all jobs of the row."""
    for own in grouped(runs, itemgetter("processor")).values():
        found = {name: run_of(job, own) for name, job in row.items()}
        if all(found.values()):
            yield found


def is_missing(job: Job, runs: Sequence[Run], processor: str) -> bool:
    """Tell whether the job has to run.

    Times are comparable only on one processor. Until some processor has completed a row of the
    table of times, only the runs of this processor count for that row.
    """
    rows = [row.jobs for row in timed_rows()]
    own = [row for row in rows if job in row.values()]
    if not all(any(complete_runs(row, runs)) for row in own):
        runs = select(runs, processor=processor)
    return not run_of(job, runs)
