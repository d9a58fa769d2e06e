"""The tables that compare our methods with tuned rivals near link 10."""

import math
from collections.abc import Iterator, Sequence
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import measures, races, rivals
from benchmarks.real_size.jobs import TASKS
from benchmarks.real_size.measures import Timed, timed
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import FP32, SEEDS, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of

_OURS = rivals.QUANTIZED, rivals.TWO_BITS, rivals.STREAMING, rivals.ESTIMATED
_OVERVIEW = "fp16", "PowerSGD in bf16", "local SGD", *(each.title for each in _OURS)


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield trials(runs)
    yield step_trials(runs)
    yield from (losses(runs, task) for task in rivals.REPEATED)
    yield from (times(runs, each) for each in timed(runs))
    yield overview(runs)
    for run in runs_of(rivals.gradients(), runs):
        counts = f"{run['different']:,} of {run['compared']:,} gradient values"
        yield f"In the real job of ViT-B, {counts} differed from the reference implementation."


def trials(runs: Sequence[Run]) -> str:
    rows = []
    for task, tried in rivals.TRIALS.items():
        for contender in tried:
            job = contender.job(task, TUNING_SEED)
            difference = measures.trial_difference(runs, task, contender)
            if difference is not None:
                needed = job.steps * measures.step_factor(runs, task, difference)
                sent = run_of(job, runs)["sent"] / job.steps / 1e6
                figures = str(job.steps), f"{difference:+.3f}", f"{needed:.0f}", f"{sent:.2f}"
                rows.append([TASKS[task].model, contender.title, *figures])
    headings = "steps", "loss minus fp32's", "steps to its loss", "MB per step"
    return report.markdown(["model", "trial", *headings], rows)


def step_trials(runs: Sequence[Run]) -> str:
    rows = [
        [TASKS[run["task"]].model, f"`{run['flags']}`", f"{measures.step_seconds(run):.2f}"]
        for run in runs_of(rivals.step_trials(), runs)
    ]
    return report.markdown(["model", "trial", "step behind link 10, s"], rows)


def losses(runs: Sequence[Run], task: str) -> str:
    repeated = rivals.REPEATED[task]
    rows = []
    for contender in FP32, repeated, *rivals.compared(task):
        gap = measures.gap_of(runs, task, contender)
        if gap is None:
            continue
        own = [run_of(contender.job(task, seed), runs) for seed in SEEDS]
        difference = f"{gap.mean:+.3f} ± {gap.margin:.3f}".removesuffix(" ± nan")
        rows.append(
            [
                "fp32, repeated" if contender == repeated else contender.title,
                str(contender.job(task, SEEDS[0]).steps),
                ", ".join(f"{measures.loss_of(run):.3f}" if run else "-" for run in own),
                "" if contender == FP32 else difference,
                f"{fmean(run['test'] for run in own if run):.1f}",
            ]
        )
    headings = "steps", "held-out loss of each seed", "minus fp32's", "accuracy, %"
    return report.markdown([TASKS[task].model, *headings], rows)


def times(runs: Sequence[Run], found: Timed) -> str:
    rows = [
        [
            _name(contender),
            f"{measures.step_seconds(run):.3f}",
            f"{found.seconds(contender) / found.seconds(ALONE):.2f}",
            "" if contender == ALONE else _minutes_to_loss(runs, found, contender),
        ]
        for contender, run in found.runs.items()
    ]
    headings = "step, s", "whole job ÷ no network", "minutes to fp32's loss"
    return report.markdown([f"{found.race.title} (link {found.link:.0f})", *headings], rows)


def overview(runs: Sequence[Run]) -> str:
    """Return the minutes to fp32's loss of all races, without their intervals."""
    rows = []
    for found in timed(runs):
        trained = found.runs.keys() - {ALONE}
        minutes = {_name(each): _minutes_to_loss(runs, found, each) for each in trained}
        cells = (minutes.get(name, "").partition(" ")[0].strip("*") for name in _OVERVIEW)
        where = TASKS[found.race.task].model, found.race.launcher, f"link {found.link:.0f}"
        rows.append([", ".join(where), *cells])
    return report.markdown(["minutes to DDP's loss", *_OVERVIEW], rows)


def _minutes_to_loss(runs: Sequence[Run], found: Timed, contender: Contender) -> str:
    """Return the time, and in brackets the times at both ends of the loss's interval."""
    task = found.race.task
    is_baseline = contender in races.ALL_REDUCES
    gap = (
        measures.Gap(0.0, math.nan, math.nan)
        if is_baseline
        else measures.gap_of(runs, task, contender)
    )
    if gap is None:
        return ""

    def minutes(difference: float) -> str:
        factor = measures.step_factor(runs, task, difference)
        return f"{found.seconds(contender, factor) / 60:.1f}"

    if math.isnan(gap.margin):
        return f"**{minutes(gap.mean)}**"
    interval = f"{minutes(gap.mean - gap.margin)} to {minutes(gap.mean + gap.margin)}"
    return f"**{minutes(gap.mean)}** ({interval})"


def _name(contender: Contender) -> str:
    """Return its title without a rival's settings."""
    return contender.title if contender in rivals.OURS else contender.title.partition(",")[0]
