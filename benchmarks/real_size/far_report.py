"""The tables and the picture of the races behind far links. A table without runs is left out."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import far_races, far_rivals, jobs, measures
from benchmarks.real_size.far_races import COURSES, Course, share_of_bytes
from benchmarks.real_size.jobs import TASKS, Job, on_two_nodes
from benchmarks.real_size.measures import Timed, loss_of, step_seconds
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import FP16, FP32, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of

_BYTES = "bytes ÷ fp32's"
_NAMES = {"fp16": "DDP's fp16 hook", jobs.TORCHFT: "torchft's Streaming DiLoCo"}
_COLOURS = "#0072b2", "#56b4e9", "#e69f00", "#009e73", "#cc79a7", "#4c4c4c"
_ESTIMATED = (
    "Each point is one timed job, whose remaining difference from DDP's loss is converted into\n"
    "steps. Dashed curves are extrapolated from 12 steps. The rivals are tuned for each link."
)


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield from filter(None, (trials(runs, task) for task in far_rivals.TRIALS))
    yield from filter(None, (times(runs, course) for course in COURSES))
    yield from filter(None, [headline(runs)])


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


class Result(NamedTuple):
    """What a contender has reached in a race.

    Attributes:
        losses: Its whole runs, for the seeds that have one.
        differences: Their losses minus fp32's.
        seconds: Its job, with the steps that it would need for fp32's loss.
    """

    contender: Contender
    losses: list[Run]
    differences: list[float]
    seconds: float


def results(runs: Sequence[Run], found: Timed) -> Iterator[Result]:
    """Yield the result of each contender that has a time and a loss."""
    race = found.race
    for contender in chain(*race.heats, race.extrapolated):
        if contender == ALONE or contender not in found.runs:
            continue
        losses = runs_of((race.loss_job(contender, seed) for seed in far_races.SEEDS), runs)
        baselines = runs_of((FP32.job(race.task, run["seed"]) for run in losses), runs)
        differences = [
            loss_of(own) - loss_of(of) for own, of in zip(losses, baselines, strict=True)
        ]
        if differences:
            factor = measures.step_factor(runs, on_two_nodes(race.task), fmean(differences))
            yield Result(contender, losses, differences, found.seconds(contender, factor))


def times(runs: Sequence[Run], course: Course) -> str:
    """Return the losses, the bytes and the times of a course whose race is complete."""
    found = course.timed(runs)
    if found is None:
        return ""
    alone = found.seconds(ALONE)
    rows = [
        [
            contender.title,
            str(Job.of(losses[0]).steps),
            ", ".join(f"{each:+.3f}" for each in differences),
            "1/2" if contender == FP16 else _bytes(losses, course.task),
            f"{step_seconds(found.runs[contender]) / step_seconds(found.runs[ALONE]):.2f}",
            f"{found.seconds(contender) / alone:.2f}",
            f"**{seconds / alone:.2f}**",
        ]
        for contender, losses, differences, seconds in results(runs, found)
    ]
    trained = "steps", "loss minus fp32's, for each seed", _BYTES
    ratios = "step ÷ no network", "whole job ÷ no network", "time to fp32's loss ÷ no network"
    return report.markdown(
        [f"{course.title} (measured: {found.link:.0f})", *trained, *ratios], rows
    )


def _name(contender: Contender) -> str:
    """Return the title without the settings, which a rival changes with the link."""
    if contender in far_rivals.OURS:
        return contender.title
    return _NAMES.get(contender.method, contender.method)


def minutes(runs: Sequence[Run], task: str = "gpt") -> dict[str, dict[Course, float]]:
    """Return each contender's minutes to fp32's loss, behind the links without a delay."""
    by_name: dict[str, dict[Course, float]] = {}
    for course in COURSES:
        found = course.timed(runs) if course.task == task and not course.round_trip else None
        for result in results(runs, found) if found else ():
            by_name.setdefault(_name(result.contender), {})[course] = result.seconds / 60
    return by_name


def headline(runs: Sequence[Run]) -> str:
    """Return those minutes for the GPT on two nodes, with each link's least in bold."""
    by_name = minutes(runs)
    courses = list(dict.fromkeys(chain(*by_name.values())))

    def cell(course: Course, own: float | None) -> str:
        if own is None:
            return ""
        text = f"{own:.{int(own < 10)}f}"
        is_least = own == min(each.get(course, math.inf) for each in by_name.values())
        return f"**{text}**" if is_least else text

    rows = [
        [name, *(cell(each, own.get(each)) for each in courses)] for name, own in by_name.items()
    ]
    links = (f"link {each.link} ({each.timed(runs).race.mbit:.2g} Mbit/s)" for each in courses)
    return report.markdown(["minutes to DDP's loss", *links], rows) if rows else ""


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw those minutes over the link."""
    if by_name := minutes(runs):
        report.figure(path, [partial(_panel, by_name)], columns=1)


def _panel(by_name: dict[str, dict[Course, float]], axes: Any) -> None:
    for (name, own), colour in zip(by_name.items(), _COLOURS, strict=False):
        links = [course.link for course in own]
        line = "o--" if name in ("PowerSGD", _NAMES["fp16"]) else "o-"
        axes.plot(links, list(own.values()), line, color=colour, label=name.replace("`", ""))
    labels = {
        "xlabel": "link: the steps that an all-reduce in fp32 takes",
        "ylabel": "minutes to DDP's loss",
    }
    report.style(axes, "A GPT on two CPU nodes", xscale="log", yscale="log", **labels)
    axes.set_xticks(sorted({course.link for own in by_name.values() for course in own}))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter("")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.yaxis.set_minor_formatter(lambda y, _: f"{y:g}" if f"{y:e}"[0] in "25" else "")
    axes.legend(frameon=False, fontsize=8, loc="upper left", bbox_to_anchor=(1, 1))
    axes.annotate(_ESTIMATED, (0, -0.22), xycoords="axes fraction", va="top", fontsize=8)


def _bytes(own: Sequence[Run], task: str) -> str:
    """Return the bytes of a step, as a fraction of an fp32 all-reduce among the task's nodes."""
    all_reduce = 2 * (1 - 1 / TASKS[task].nodes)
    return f"1/{all_reduce / fmean(share_of_bytes(run, task) for run in own):.0f}"
