"""Tables and picture of the race: time to DDP's loss is steps times seconds a step."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import isinf
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.race.contenders import CONTENDERS, DDP, OURS
from benchmarks.race.losses import LONGER, SHORTER, best_rate, by_seed, gaps, select, steps_needed
from benchmarks.race.seconds import CLUSTERS, LINKS

KEPT = Path(__file__).parents[1] / "results" / "race.json"
TITLES = {"language_model": "language model", "resnet": "ResNet", "distilgpt2": "distilgpt2"}
COLOURS = dict(
    zip(CONTENDERS, ("#4c4c4c", "#a6a6a6", "#e69f00", "#cc79a7", "#009e73", "#0072b2"), strict=True)
)
_LINKS = [f"link {link:g}" for link in LINKS]


def step_time(
    runs: Sequence[Run], task: str, name: str, link: float, ranks: int = 1
) -> float | None:
    """Return a step over a step without a network: the median of the turns."""
    turns = select(runs, task=task, name=name, link=link, ranks=ranks)
    return median(run["seconds"] / run["alone"] for run in turns) if turns else None


def time_to_loss(
    runs: Sequence[Run], task: str, name: str, link: float, ranks: int = 1
) -> float | None:
    """Return the time to DDP's loss over DDP's time; a bound where `steps_needed` gives one."""
    steps = steps_needed(runs, task, name)
    own, ddp = (step_time(runs, task, each, link, ranks) for each in (name, DDP))
    return min(steps, LONGER) * own / ddp if steps and own and ddp else None


def tables(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return the tables of docs/speed.md under their titles, as far as there are runs."""
    trained = [task for task in TITLES if by_seed(runs, task, DDP)]
    timed = [(task, ranks) for task, ranks in CLUSTERS if select(runs, task=task, ranks=ranks)]
    found = {
        "Time to DDP's loss, over DDP's (link N: an all-reduce takes N steps)": [
            _times(runs, task, ranks) for task, ranks in timed if task in trained
        ],
        "Steps to DDP's loss, over DDP's": [_steps(runs, task) for task in trained],
        "The recipe with DDP's settings": [
            _untuned(runs, task) for task in trained if select(runs, task=task, workers=8)
        ],
        "A step, over a step without a network": [_seconds(runs, *cluster) for cluster in timed],
    }
    return {title: each for title, each in found.items() if each}


def _title(task: str, ranks: int) -> str:
    return TITLES[task] + f", {ranks} ranks a node" * (ranks > 1)


def _times(runs: Sequence[Run], task: str, ranks: int) -> str:
    rows = []
    for name in CONTENDERS:
        steps = steps_needed(runs, task, name)
        times = (time_to_loss(runs, task, name, link, ranks) for link in LINKS)
        rows.append([name, *(_cell(time, steps) for time in times)])
    return report.markdown([_title(task, ranks), *_LINKS], rows)


def _steps(runs: Sequence[Run], task: str) -> str:
    rows = [
        [name, f"{best_rate(runs, task, name):g}", *_price(runs, task, name)]
        for name in CONTENDERS
        if by_seed(runs, task, name)
    ]
    return report.markdown([TITLES[task], "rate", "held-out loss", "above DDP's", "steps"], rows)


def _untuned(runs: Sequence[Run], task: str) -> str:
    rows = [[f"{n} workers", *_price(runs, task, OURS, workers=n)] for n in (2, 8)]
    return report.markdown([TITLES[task], "held-out loss", "above DDP's", "steps"], rows)


def _price(runs: Sequence[Run], task: str, name: str, **other: Any) -> list[str]:
    steps = steps_needed(runs, task, name, **other)
    return [
        report.spread([*by_seed(runs, task, name, **other).values()], 3),
        "" if name == DDP else report.spread(gaps(runs, task, name, **other), 3),
        _cell(steps and min(steps, LONGER), steps),
    ]


def _seconds(runs: Sequence[Run], task: str, ranks: int) -> str:
    found = report.by_name(select(runs, task=task, ranks=ranks))
    sent = {name: median(run["bytes"] for run in own) for name, own in found.items()}
    rows = [
        [
            name,
            *(_cell(step_time(runs, task, name, link, ranks)) for link in LINKS),
            _cell(sent[name] / sent[DDP]),
        ]
        for name in filter(found.get, CONTENDERS)
    ]
    return report.markdown([_title(task, ranks), *_LINKS, "bytes, over DDP's"], rows)


def _cell(value: float | None, steps: float | None = 1) -> str:
    if value is None:
        return "not run"
    return f"{'more than ' * isinf(steps)}{'at most ' * (steps == SHORTER)}{value:.2f}"


def draw(runs: Sequence[Run], path: Path) -> None:
    """Save the times to DDP's loss as bars, with a panel for each small task."""
    report.figure(path, [partial(_panel, runs, task) for task in ("language_model", "resnet")])


def _panel(runs: Sequence[Run], task: str, axes: Any) -> None:
    width = 0.9 / len(CONTENDERS)
    for place, name in enumerate(CONTENDERS):
        shift = width * (place + 0.5) - 0.45
        times = {at + shift: time_to_loss(runs, task, name, link) for at, link in enumerate(LINKS)}
        if times := {at: time for at, time in times.items() if time}:
            bars = axes.bar(
                [*times], [*times.values()], 0.9 * width, color=COLOURS[name], label=name
            )
            form = ">\n" * isinf(steps_needed(runs, task, name)) + "%.2f"
            axes.bar_label(bars, fmt=form, fontsize=6.5, weight="bold" if name == OURS else None)
    axes.set_xticks(range(len(LINKS)), [f"{link:g} step{'s' * (link != 1)}" for link in LINKS])
    labels = {"xlabel": "time of an all-reduce between 2 machines", "ylabel": "time, over DDP's"}
    title = f"Time to DDP's loss: {TITLES[task]} (lower is better)"
    report.style(axes, title, "upper right", ylim=(0, 1.9), **labels)
    axes.grid(False)
