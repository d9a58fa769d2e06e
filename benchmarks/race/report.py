"""The tables and the picture of the race."""

from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.race import tuning
from benchmarks.race.courses import COURSES, HEADLINE, TIMED, Course, time_to_loss
from benchmarks.race.nodes import AUTO, POWERSGD, SPARSELOCO, TORCHFT

KEPT = Path(__file__).parents[1] / "results" / "race.json"
_NAMES = {AUTO: "`auto`", SPARSELOCO: "SparseLoCo", TORCHFT: "torchft's Streaming DiLoCo"}
_TIME = "time to DDP's loss ÷ no network"


def trials(runs: Sequence[Run]) -> str:
    """Return the loss and the bytes of each trial."""
    rows = []
    for job in tuning.TRIALS:
        run = job.run_in(runs)
        figures = f"{tuning.gap(run, runs):+.3f}", _bytes([run])
        rows.append([job.method, str(job.nodes), str(job.steps), _settings(run), *figures])
    headings = "trial", "nodes", "steps", "settings", "loss minus DDP's", "bytes ÷ DDP's"
    return report.markdown(headings, rows)


def jobs(runs: Sequence[Run]) -> str:
    """Return what each timed job has reached, with a figure for each seed."""
    rows = []
    for course in COURSES:
        for method in TIMED:
            if own := course.runs_of(method, runs):
                gaps = _each((tuning.gap(run, runs) for run in own), "+.3f")
                steps = (run["seconds"] / run["steps"] / run["step_alone"] for run in own)
                times = (time_to_loss(run, runs) for run in own)
                figures = gaps, _bytes(own), _each(steps, ".2f"), _each(times, ".2f")
                rows.append([course.title, _NAMES[method], str(own[0]["steps"]), *figures])
    headings = "steps", "loss minus DDP's", "bytes ÷ DDP's", "step ÷ no network", _TIME
    return report.markdown(["course", "method", *headings], rows)


def _times(method: str, courses: Sequence[Course], runs: Sequence[Run]) -> list[float]:
    return [
        fmean(time_to_loss(run, runs) for run in course.runs_of(method, runs)) for course in courses
    ]


def _least_times(runs: Sequence[Run]) -> dict[str, list[float]]:
    """Return what the bytes allow to PyTorch's own hooks, whose jobs would take hours."""
    links = [course.link for course in HEADLINE]
    powersgd = [
        tuning.least_time(tuning.best_trial(POWERSGD, 2, link, runs), link, runs) for link in links
    ]
    return {"PowerSGD, at least": powersgd, "DDP's fp16 hook, at least": [n / 2 for n in links]}


def headline(runs: Sequence[Run]) -> str:
    """Return the times on two nodes, with the least measured one of each link in bold."""
    measured = {_NAMES[method]: _times(method, HEADLINE, runs) for method in TIMED}
    least = list(map(min, *measured.values(), strict=True))
    rows = [
        [name, *map(_cell, times, least, strict=True)]
        for name, times in (measured | _least_times(runs)).items()
    ]
    return report.markdown([_TIME, *(course.title for course in HEADLINE)], rows)


def _cell(time: float, least: float) -> str:
    text = f"{time:.1f}" if time < 10 else f"{time:.0f}"
    return f"**{text}**" if time == least else text


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the times of the headline over the link."""
    report.figure(path, [partial(_curves, runs)], columns=1)


def _curves(runs: Sequence[Run], axes: Any) -> None:
    links = [course.link for course in HEADLINE]
    colours = iter(report.COLOURS[1:])
    for method in TIMED:
        label = _NAMES[method].strip("`")
        axes.plot(links, _times(method, HEADLINE, runs), "o-", color=next(colours), label=label)
    for label, times in _least_times(runs).items():
        axes.plot(links, times, "--", color=next(colours), label=label)
    xlabel = "link: the steps that an all-reduce in fp32 takes"
    labels = {"xlabel": xlabel, "ylabel": _TIME, "xscale": "log", "yscale": "log"}
    report.style(axes, "A small GPT on two CPU nodes", legend="upper left", **labels)
    axes.set_xticks(links)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter("")
    axes.yaxis.set_major_formatter("{x:g}")


def _each(figures: Iterable[float], form: str) -> str:
    return ", ".join(format(figure, form) for figure in figures)


def _settings(run: Run) -> str:
    settings = {"lr": run["lr"], **run["settings"]}
    return ", ".join(f"{name}={value:g}" for name, value in settings.items())


def _bytes(own: Sequence[Run]) -> str:
    """Return the bytes of a step, as a fraction of an fp32 all-reduce among the same nodes."""
    all_reduce = 2 * (1 - 1 / own[0]["nodes"])
    return f"1/{all_reduce / fmean(map(tuning.share_of_bytes, own)):.0f}"
