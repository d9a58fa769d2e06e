"""The tables of the trials and the races behind far links. A table without runs is left out."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import far_races, far_rivals, measures
from benchmarks.real_size.far_races import COURSES, Course, share_of_bytes
from benchmarks.real_size.jobs import TASKS, Job, on_two_nodes
from benchmarks.real_size.measures import Timed, loss_of, step_seconds
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import FP32, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of

_BYTES = "bytes ÷ fp32's"


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield from filter(None, (trials(runs, task) for task in far_rivals.TRIALS))
    yield from filter(None, (times(runs, course) for course in COURSES))


def trials(runs: Sequence[Run], task: str) -> str:
    """Return the trials of a task. A contender's best ones are marked once all of its have run."""
    courses = [each for each in COURSES if each.task == task and not each.round_trip]
    rows = []
    for tried in far_rivals.TRIALS[task]:
        best = {course.link: course.best(runs, tried) for course in courses}
        for trial in tried:
            difference = measures.trial_difference(runs, task, trial)
            if difference is not None:
                run = run_of(trial.job(task, TUNING_SEED), runs)
                links = ", ".join(str(link) for link in best if best[link] == trial)
                rows.append([trial.title, f"{difference:+.3f}", _bytes([run], task), links])
    headings = f"trial of {TASKS[task].model}", "loss minus fp32's", _BYTES, "best for link"
    return report.markdown(headings, rows) if rows else ""


def times(runs: Sequence[Run], course: Course) -> str:
    """Return the means over the seeds whose races are complete."""
    races = [found for seed in far_races.SEEDS if (found := course.timed(runs, seed))]
    if not races:
        return ""
    rows = [_row(runs, races, each) for each in races[0].runs if each != ALONE]
    link = fmean(each.link for each in races)
    losses = "steps", "loss minus fp32's, for each seed", _BYTES
    ratios = "step ÷ no network", "whole job ÷ no network", "time to fp32's loss ÷ no network"
    return report.markdown([f"{course.title} (measured: {link:.0f})", *losses, *ratios], rows)


def _row(runs: Sequence[Run], races: Sequence[Timed], contender: Contender) -> list[str]:
    """The last cell has in brackets the times at both ends of the loss's interval."""
    task = races[0].race.task
    baseline_task = on_two_nodes(task)
    own = [each.runs[contender] for each in races]
    differences = [loss_of(run) - loss_of(run_of(FP32.job(task, run["seed"]), runs)) for run in own]
    gap = measures.gap(differences, measures.noise_of(runs, baseline_task))

    def over_alone(difference: float) -> str:
        factor = measures.step_factor(runs, baseline_task, difference)
        ratios = (each.seconds(contender, factor) / each.seconds(ALONE) for each in races)
        return f"{fmean(ratios):.2f}"

    to_loss = f"**{over_alone(gap.mean)}**"
    if not math.isnan(gap.margin):
        to_loss += f" ({over_alone(gap.mean - gap.margin)} to {over_alone(gap.mean + gap.margin)})"
    step = fmean(
        step_seconds(each.runs[contender]) / step_seconds(each.runs[ALONE]) for each in races
    )
    return [
        contender.title,
        str(Job.of(own[0]).steps),
        ", ".join(f"{each:+.3f}" for each in differences),
        _bytes(own, task),
        f"{step:.2f}",
        over_alone(0),
        to_loss,
    ]


def _bytes(own: Sequence[Run], task: str) -> str:
    """Return the bytes of a step, as a fraction of an fp32 all-reduce among the task's nodes."""
    all_reduce = 2 * (1 - 1 / TASKS[task].nodes)
    return f"1/{all_reduce / fmean(share_of_bytes(run, task) for run in own):.0f}"
