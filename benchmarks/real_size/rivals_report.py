"""The tables and the figure that compare our methods with tuned rivals."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import measures, rivals
from benchmarks.real_size.jobs import TASKS, Job
from benchmarks.real_size.rivals import FP16, FP32, SEEDS, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of


class Timed(NamedTuple):
    """The runs of a race that one processor has made."""

    race: rivals.Race
    alone: Run
    runs: dict[Contender, Run]


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield trials(runs)
    yield step_trials(runs)
    yield losses(runs)
    yield from (times(runs, each) for each in timed(runs))
    for run in runs_of(rivals.gradients(), runs):
        counts = f"{run['different']:,} of {run['compared']:,} gradient values"
        yield f"In the real job of ViT-B, {counts} differed from the reference implementation."


def trials(runs: Sequence[Run]) -> str:
    rows = []
    for task, tried in rivals.TRIALS.items():
        for contender in tried:
            job = contender.job(task, TUNING_SEED)
            for difference in measures.differences(runs, task, contender, [TUNING_SEED]):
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


def losses(runs: Sequence[Run]) -> str:
    rows = []
    for task, repeated in rivals.REPEATED.items():
        others = rivals.RANK_ONE, *rivals.TUNED.get(task, ()), *rivals.OURS, rivals.DOSE
        for contender in FP32, repeated, *others:
            gap = measures.gap_of(runs, task, contender)
            if gap is None:
                continue
            own = runs_of((contender.job(task, seed) for seed in SEEDS), runs)
            difference = f"{gap.mean:+.3f} ± {gap.margin:.3f}".removesuffix(" ± nan")
            rows.append(
                [
                    TASKS[task].model,
                    "fp32, repeated" if contender == repeated else contender.title,
                    str(Job.of(own[0]).steps),
                    ", ".join(f"{measures.loss_of(run):.3f}" for run in own),
                    "" if contender == FP32 else difference,
                    f"{fmean(run['test'] for run in own):.1f}",
                ]
            )
    headings = "steps", "held-out loss of each seed", "minus fp32's", "accuracy, %"
    return report.markdown(["model", "method", *headings], rows)


def timed(runs: Sequence[Run]) -> Iterator[Timed]:
    """Yield the runs of each race. Times are comparable only on one processor."""
    for race in rivals.all_races():
        for own in report.grouped(runs, itemgetter("processor")).values():
            alone = run_of(race.alone, own)
            found = {contender: run_of(job, own) for contender, job in race.jobs.items()}
            if alone and any(found.values()):
                yield Timed(race, alone, {each: run for each, run in found.items() if run})


def times(runs: Sequence[Run], found: Timed) -> str:
    task = found.race.task
    alone = found.alone
    rows = []
    for contender, run in found.runs.items():
        steps = contender.job(task, 0).steps
        whole = measures.job_seconds(run, alone, steps)
        cells = f"{whole / 60:.1f}", _minutes_to_loss(runs, found, contender)
        rows.append([_name(contender), _forward(run), f"{measures.step_seconds(run):.2f}", *cells])
    cells = _forward(alone), f"{measures.step_seconds(alone):.2f}", f"{alone['seconds'] / 60:.1f}"
    rows.append([alone["method"], *cells, ""])
    headings = "forward pass, ms of CPU", "step, s", "whole job, minutes", "minutes to fp32's loss"
    return report.markdown([_heading(found.race), *headings], rows)


def _minutes_to_loss(runs: Sequence[Run], found: Timed, contender: Contender) -> str:
    """Return the time, and in brackets the times at both ends of the loss's interval."""
    task = found.race.task
    is_baseline = contender in (FP32, FP16)
    gap = measures.Gap(0.0, math.nan) if is_baseline else measures.gap_of(runs, task, contender)
    if gap is None:
        return ""

    def minutes(difference: float) -> str:
        steps = contender.job(task, 0).steps * measures.step_factor(runs, task, difference)
        return f"{measures.job_seconds(found.runs[contender], found.alone, steps) / 60:.1f}"

    if math.isnan(gap.margin):
        return f"**{minutes(gap.mean)}**"
    interval = f"{minutes(gap.mean - gap.margin)} to {minutes(gap.mean + gap.margin)}"
    return f"**{minutes(gap.mean)}** ({interval})"


def _name(contender: Contender) -> str:
    """Return its title without a rival's settings."""
    return contender.title if contender in rivals.OURS else contender.title.partition(",")[0]


def _forward(run: Run) -> str:
    return f"{1000 * run['forward'] / Job.of(run).steps:.0f}"


def _heading(race: rivals.Race) -> str:
    mbit = rivals.RATES[race.task][race.link]
    return f"{TASKS[race.task].model} at {mbit} Mbit/s (link {race.link})"


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the validation loss over minutes, for each race behind link 10."""
    panels = [partial(_panel, runs, each) for each in timed(runs) if each.race.link == 10]
    if panels:
        report.figure(path, panels, columns=len(panels))


def _panel(runs: Sequence[Run], found: Timed, axes: Any) -> None:
    """The epochs of a job are spread evenly over the time that the table gives it."""
    drawn = [each for each in found.runs if each not in (rivals.STREAMING, rivals.TWO_BITS)]
    for contender, colour in zip(drawn, report.COLOURS, strict=False):
        run = found.runs[contender]
        job = (FP32 if contender == FP16 else contender).job(run["task"], run["seed"])
        whole = run_of(job, runs)
        if whole:
            values = whole["val_loss"]
            epoch = measures.job_seconds(run, found.alone, job.steps) / len(values) / 60
            minutes = [epoch * (number + 1) for number in range(len(values))]
            line = "o-" if contender in rivals.OURS else ".--"
            axes.plot(minutes, values, line, color=colour, label=_name(contender).strip("`"))
    labels = {"xlabel": "minutes", "ylabel": "validation loss after each quarter"}
    report.style(axes, _heading(found.race), xscale="log", **labels)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.legend(frameon=False, fontsize=8, ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.2))
