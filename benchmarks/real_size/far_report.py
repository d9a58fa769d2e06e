"""The tables and the picture of the races behind far links. A table without runs is left out."""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import far_rivals, jobs, measures
from benchmarks.real_size.far_races import (
    COURSES,
    LINK_BOUND,
    SEEDS,
    Course,
    FarRace,
    share_of_bytes,
)
from benchmarks.real_size.far_rivals import AUTO
from benchmarks.real_size.jobs import TASKS, Job, on_two_nodes
from benchmarks.real_size.measures import loss_of, step_seconds
from benchmarks.real_size.rivals import FP16, FP32, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of, runs_of

_BYTES = "bytes ÷ fp32's"
_TIME = "time to DDP's loss ÷ no network"
_NAMES = {
    jobs.SPARSELOCO: "SparseLoCo",
    jobs.TORCHFT: "torchft's Streaming DiLoCo",
    "PowerSGD": "PowerSGD",
    "fp16": "DDP's fp16 hook",
}
_FASTEST = AUTO.title, *(name for method, name in _NAMES.items() if method not in LINK_BOUND)
_ESTIMATED = (
    "Each point is the mean of two timed jobs, whose remaining difference from DDP's\n"
    "loss is converted into steps. The rivals are extrapolated from 160 steps, or 12 if dashed."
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
    """What a contender has reached in a race. Each list has one entry for each seed.

    Attributes:
        losses: Its whole runs.
        differences: Their losses minus fp32's.
        steps: The time of a step, divided by that without a network.
        times: Likewise that of a job with the steps that it would need for fp32's loss.
    """

    contender: Contender
    losses: list[Run]
    differences: list[float]
    steps: list[float]
    times: list[float]

    @property
    def name(self) -> str:
        """The title without the settings, which a rival changes with the link."""
        return _NAMES.get(self.contender.method, self.contender.title)


def results(runs: Sequence[Run], course: Course) -> list[Result]:
    """Return the result of each contender that some processor has timed with all seeds."""
    races = course.races(runs)
    found = []
    for contender in course.contenders(runs):
        of_processors = (_result(runs, race, contender) for race in races)
        if first := next(filter(None, of_processors), None):
            found.append(first)
    return found


def _result(runs: Sequence[Run], race: FarRace, contender: Contender) -> Result | None:
    task = race.course.task
    baselines = runs_of((FP32.job(task, seed) for seed in SEEDS), runs)
    timed = runs_of((race.job(contender, seed) for seed in SEEDS), runs)
    losses = runs_of((race.loss_job(contender, seed) for seed in SEEDS), runs)
    if not len(timed) == len(losses) == len(baselines) == len(SEEDS):
        return None
    pairs = zip(losses, baselines, strict=True)
    differences = [loss_of(own) - loss_of(baseline) for own, baseline in pairs]
    factor = measures.step_factor(runs, on_two_nodes(task), fmean(differences))
    needed_steps = factor * Job.of(losses[0]).steps
    steps = [step_seconds(run) / race.step_seconds for run in timed]
    times = [measures.job_seconds(run, run, needed_steps) / race.seconds for run in timed]
    return Result(contender, losses, differences, steps, times)


def _each(figures: Iterable[float], form: str) -> str:
    return ", ".join(format(figure, form) for figure in figures)


def times(runs: Sequence[Run], course: Course) -> str:
    """Return the losses, the bytes and the times of a course, with a figure for each seed."""
    found = results(runs, course)
    if not found:
        return ""
    rows = [
        [
            result.contender.title,
            str(Job.of(result.losses[0]).steps),
            _each(result.differences, "+.3f"),
            "1/2" if result.contender == FP16 else _bytes(result.losses, course.task),
            _each(result.steps, ".2f"),
            _each(result.times, ".2f"),
        ]
        for result in found
    ]
    headings = course.title, "steps", "loss minus fp32's", _BYTES, "step ÷ no network", _TIME
    return report.markdown(headings, rows)


def overview(runs: Sequence[Run]) -> str:
    """Return each course's times to fp32's loss, and the losses and bytes of `auto`."""
    rows = []
    for course in COURSES:
        by_name = {each.name: each for each in results(runs, course)}
        if ours := by_name.get(AUTO.title):
            ratios = {name: f"{fmean(each.times):.2f}" for name, each in by_name.items()}
            last = f"{_each(ours.differences, '+.3f')}; {_bytes(ours.losses, course.task)}"
            rows.append([course.title, *(ratios.get(name, "") for name in _FASTEST), last])
    headings = _TIME, *_FASTEST, f"{AUTO.title}: loss minus DDP's; bytes"
    return report.markdown(headings, rows) if rows else ""


def minutes(runs: Sequence[Run]) -> dict[str, dict[int, float]]:
    """Return each contender's minutes to fp32's loss on the GPT with two nodes, by the link.

    They are converted to the first processor that has run the race.
    """
    by_name: dict[str, dict[int, float]] = {}
    for course in COURSES:
        if course.is_headline and (races := course.races(runs)):
            alone = races[0].seconds / 60
            for result in results(runs, course):
                by_name.setdefault(result.name, {})[course.link] = fmean(result.times) * alone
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
    timed = {name: own for name, own in by_name.items() if name in _FASTEST}
    _curves(timed, axes, "The fastest, enlarged")
    axes.set_ylim(bottom=0)


def _curves(by_name: dict[str, dict[int, float]], axes: Any, title: str) -> None:
    for (name, own), colour in zip(by_name.items(), report.COLOURS[1:], strict=False):
        line = "o-" if name in _FASTEST else "o--"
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
