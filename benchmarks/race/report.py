"""The tables and the picture of the race."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.race.contenders import CONTENDERS, DDP, METHODS, PACED
from benchmarks.race.steps import LENGTHS, SEEDS, Race
from benchmarks.race.tasks import IMAGES, TITLES
from benchmarks.race.timing import LINKS

KEPT = Path(__file__).parents[1] / "results" / "race.json"
NODES = (2, 4)
_COLOURS = dict(zip(CONTENDERS, ("#4c4c4c", "#a6a6a6", "#e69f00", "#0072b2"), strict=True))


def races(runs: Sequence[Run]) -> list[Race]:
    """Return the races in which DDP has set a goal."""
    found = (Race(runs, task, nodes) for task, nodes in product(TITLES, NODES))
    return [race for race in found if race.gaps(DDP, 1)]


def speed_up(race: Race, name: str, link: int, baseline: str = DDP) -> float:
    """Return the baseline's seconds divided by the contender's."""
    return race.timing(baseline, link)["seconds"] / race.timing(name, link)["seconds"]


def paced_step(race: Race) -> float:
    """Return the mean step of streaming behind link 10, divided by a step without a network."""
    run = race.timing(PACED, 10)
    return run["mean_step"] / run["step"]


def seconds(runs: Sequence[Run]) -> str:
    """Return the time of each contender, how many times as fast as DDP it is, and its loss."""
    rows = [
        [TITLES[race.task], str(race.nodes), str(link)]
        + [_time(race, name, link) for name in CONTENDERS]
        for link, race in product(LINKS, races(runs))
        if race.timing(DDP, link)
    ]
    return report.markdown(["task", "nodes", "link", *CONTENDERS], rows)


def _time(race: Race, name: str, link: int) -> str:
    if not (run := race.timing(name, link)):
        return _without_result(race, name)
    factor = f"**{speed_up(race, name, link):.1f}x**, " * (name != DDP)
    return f"{factor}{run['seconds']:.1f} s ({run['loss']:.3f})"


def _without_result(race: Race, name: str) -> str:
    has_failed = race.gaps(name, LENGTHS[-1]) and not race.length(name)
    return "does not get there" if has_failed else "not run"


def steps(runs: Sequence[Run]) -> str:
    """Return each method's gap after DDP's steps, and the steps in which it closes that gap."""
    rows = []
    for race, name in product(races(runs), METHODS):
        ddp = [select(runs, **race.settings(DDP, 1, seed))[0] for seed in SEEDS]
        goal = f"{fmean(run['loss'] for run in ddp):.3f}"
        gap = report.spread(race.gaps(name, 1), 3)
        if race.task in IMAGES and gap:
            goal += f"; {100 * fmean(run['accuracy'] for run in ddp):.1f} %"
            gap += f"; {100 * fmean(race.gaps(name, 1, 'accuracy')):+.1f} points"
        length = str(race.length(name) or _without_result(race, name))
        rows.append([TITLES[race.task], str(race.nodes), goal, f"`{name}`", gap, length])
    headings = "DDP's loss; accuracy", "method", "difference after DDP's steps", "steps ÷ DDP's"
    return report.markdown(["task", "nodes", *headings], rows)


def draw(path: Path, runs: Sequence[Run], title: str, unit: str = "seconds") -> None:
    """Draw the held-out loss over seconds; the first run is DDP's."""
    report.figure(path, [partial(_panel, runs, title, unit)], columns=1)


def _panel(runs: Sequence[Run], title: str, unit: str, axes: Any) -> None:
    for run in runs:
        _, times, losses = zip(*run["curve"], strict=True)
        axes.plot(times, losses, ".-", color=_COLOURS[run["name"]], label=run["name"])
    goal = runs[0]["loss"]
    axes.axhline(goal, color=_COLOURS[DDP], linestyle=":", linewidth=1, label="DDP's final loss")
    report.style(axes, title, xlabel=unit, ylabel="held-out loss", xlim=(0, None))
