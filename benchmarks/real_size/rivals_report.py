"""The tables and the figure that compare our methods with tuned rivals."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import measures, races, rivals
from benchmarks.real_size.jobs import EIGHT_NODES, TASKS
from benchmarks.real_size.measures import Timed, timed
from benchmarks.real_size.races import ALONE, DUELS, ON_FASTER_LINK
from benchmarks.real_size.rivals import FP32, NEVER_BLOCKING, SEEDS, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of

_COLOURS = {
    "fp32": "#4c4c4c",
    "fp16": "#a6a6a6",
    "PowerSGD": "#cc79a7",
    "local_sgd": "#009e73",
    "diloco": "#56b4e9",
    "quantized_gradients": "#e69f00",
    "controlled_streaming": "#0072b2",
}


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield trials(runs)
    yield step_trials(runs)
    yield from (losses(runs, task) for task in rivals.REPEATED)
    yield from (times(runs, each) for each in timed(runs))
    yield duels(runs)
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
    shown_for_two_nodes = (repeated, rivals.RANK_ONE) if task == EIGHT_NODES else ()
    for contender in FP32, repeated, *rivals.compared(task):
        gap = measures.gap_of(runs, task, contender)
        if gap is None or contender in shown_for_two_nodes:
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


def duels(runs: Sequence[Run]) -> str:
    rows = []
    for found in timed(runs, DUELS):
        rival = found.race.rival
        alone = found.seconds(ALONE)
        rows.append(
            [
                f"{found.race.title} (link {found.link:.0f})",
                f"{_name(rival)}: {_minutes_to_loss(runs, found, rival)}",
                _minutes_to_loss(runs, found, NEVER_BLOCKING),
                f"{found.seconds(NEVER_BLOCKING) / alone:.2f}",
                f"{found.seconds(ON_FASTER_LINK) / alone:.2f}",
            ]
        )
    minutes = "minutes of the fastest rival", "minutes of tuned streaming"
    ratios = "its whole job ÷ no network", "with five times the bandwidth"
    return report.markdown(["job", *minutes, *ratios], rows)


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


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the validation loss over minutes, for each race of whole jobs that has a tuned rival."""
    panels = [
        partial(_panel, runs, found)
        for found in timed(runs)
        if found.race.length == 1 and found.runs.keys() & rivals.TUNED[found.race.task]
    ]
    if panels:
        report.figure(path, panels, columns=1 if len(panels) % 2 else 2)


def _panel(runs: Sequence[Run], found: Timed, axes: Any) -> None:
    """The epochs of a job are spread evenly over the time that the table gives it."""
    race = found.race
    for contender, own in found.runs.items():
        is_short = contender in race.extrapolated
        whole = run_of(FP32.job(race.task, race.seed), runs) if is_short else own
        if whole is None or contender == ALONE:
            continue
        values = whole["val_loss"]
        epoch = found.seconds(contender) / len(values) / 60
        minutes = [epoch * (number + 1) for number in range(len(values))]
        line = ".--"
        if contender in rivals.OURS:
            line = "s:" if contender.flags else "o-"
        label = _name(contender).strip("`")
        axes.plot(minutes, values, line, color=_COLOURS[contender.method], label=label)
    if baseline := run_of(FP32.job(race.task, race.seed), runs):
        axes.axhline(baseline["val_loss"][-1], color=_COLOURS["fp32"], linewidth=0.6)
    labels = {"xlabel": "estimated minutes", "ylabel": "validation loss after each quarter"}
    report.style(axes, race.title, xscale="log", **labels)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter(lambda x, _: f"{x:g}" if f"{x:e}"[0] in "25" else "")
    axes.legend(frameon=False, fontsize=8, ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.2))
