"""The tables and the picture of the races behind far links. A table without runs is left out."""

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
_RIVALS = jobs.SPARSELOCO, jobs.TORCHFT, "PowerSGD"
_NAMES = {each: each for each in _RIVALS} | {
    jobs.TORCHFT: "torchft's Streaming DiLoCo",
    "fp16": "DDP's fp16 hook",
}
_EXTRAPOLATED = _NAMES["PowerSGD"], _NAMES["fp16"]
_ESTIMATED = (
    "Each point is one timed job, whose remaining difference from DDP's loss is\n"
    "converted into steps. Dashed curves are extrapolated from 12 steps."
)


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield from filter(None, (trials(runs, task) for task in far_rivals.TRIALS))
    yield from filter(None, (times(runs, course) for course in COURSES))
    yield from filter(None, [overview(runs), headline(runs)])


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
    for contender in race.contenders:
        if contender not in found.runs:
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
    return _NAMES[contender.method]


def overview(runs: Sequence[Run]) -> str:
    """Return each course's times to fp32's loss, and the losses and bytes of low-rank messages."""
    names = [_name(far_rivals.LOW_RANK), *(_NAMES[each] for each in _RIVALS)]
    rows = []
    for course in COURSES:
        if found := course.timed(runs):
            by_name = {_name(each.contender): each for each in results(runs, found)}
            ratios = {name: each.seconds / found.seconds(ALONE) for name, each in by_name.items()}
            cells = (f"{ratios[name]:.2f}" if name in ratios else "" for name in names)
            ours = by_name[_name(far_rivals.LOW_RANK)]
            losses = ", ".join(f"{each:+.3f}" for each in ours.differences)
            rows.append([course.title, *cells, f"{losses}; {_bytes(ours.losses, course.task)}"])
    last = "low rank: loss minus DDP's; bytes"
    return report.markdown(["time to DDP's loss ÷ no network", *names, last], rows) if rows else ""


def minutes(runs: Sequence[Run]) -> dict[str, dict[int, float]]:
    """Return each contender's minutes to fp32's loss on the GPT with two nodes, by the link."""
    by_name: dict[str, dict[int, float]] = {}
    for course in COURSES:
        found = course.timed(runs) if course.task == "gpt" and not course.round_trip else None
        for result in results(runs, found) if found else ():
            by_name.setdefault(_name(result.contender), {})[course.link] = result.seconds / 60
    return by_name


def headline(runs: Sequence[Run]) -> str:
    """Return those minutes as a table, with each link's least in bold."""
    by_name = minutes(runs)
    links = list(dict.fromkeys(chain(*by_name.values())))

    def cell(link: int, own: float | None) -> str:
        if own is None:
            return ""
        text = f"{own:.{int(own < 10)}f}"
        is_least = own == min(each.get(link, math.inf) for each in by_name.values())
        return f"**{text}**" if is_least else text

    rows = [[name, *(cell(each, own.get(each)) for each in links)] for name, own in by_name.items()]
    headings = "minutes to DDP's loss", *(f"link {each}" for each in links)
    return report.markdown(headings, rows) if rows else ""


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw those minutes over the link, and beside them the fastest contenders alone."""
    if by_name := minutes(runs):
        report.figure(path, [partial(_all_curves, by_name), partial(_fastest_curves, by_name)])


def _all_curves(by_name: dict[str, dict[int, float]], axes: Any) -> None:
    _curves(by_name, axes, "A GPT on two CPU nodes")
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.legend(*(each[-2:] for each in axes.get_legend_handles_labels()), frameon=False)
    axes.annotate(_ESTIMATED, (0, -0.2), xycoords="axes fraction", va="top", fontsize=8)


def _fastest_curves(by_name: dict[str, dict[int, float]], axes: Any) -> None:
    timed = {name: own for name, own in by_name.items() if name not in _EXTRAPOLATED}
    _curves(timed, axes, "The fastest, enlarged")
    axes.set_ylim(bottom=0)


def _curves(by_name: dict[str, dict[int, float]], axes: Any, title: str) -> None:
    for (name, own), colour in zip(by_name.items(), report.COLOURS[1:], strict=False):
        line = "o--" if name in _EXTRAPOLATED else "o-"
        axes.plot(list(own), list(own.values()), line, color=colour, label=name.replace("`", ""))
    labels = {
        "xlabel": "link: the steps that an all-reduce in fp32 takes",
        "ylabel": "minutes to DDP's loss",
    }
    report.style(axes, title, legend="lower right", xscale="log", **labels)
    axes.set_xticks(sorted({*chain(*by_name.values())}))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter("")


def _bytes(own: Sequence[Run], task: str) -> str:
    """Return the bytes of a step, as a fraction of an fp32 all-reduce among the task's nodes."""
    all_reduce = 2 * (1 - 1 / TASKS[task].nodes)
    return f"1/{all_reduce / fmean(share_of_bytes(run, task) for run in own):.0f}"
