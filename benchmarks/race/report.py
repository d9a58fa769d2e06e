"""Tables and picture of the race."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.race.contenders import CONTENDERS, DDP, FP16, OURS, RIVALS, Options
from benchmarks.race.losses import TUNING, WORKERS, best_settings
from benchmarks.race.scores import Entrant, Figure, best_rival, best_time, entrants, planned
from benchmarks.race.seconds import LINKS
from benchmarks.race.tasks import IMAGES

KEPT = Path(__file__).parents[1] / "results" / "race.json"
TITLES = {"language_model": "GPT", "resnet": "ResNet", "vit": "ViT", "muon": "GPT with Muon"}
_COLOURS = ("#4c4c4c", "#a6a6a6", "#e69f00", "#009e73", "#cc79a7", "#0072b2")
COLOURS = dict(zip(CONTENDERS, _COLOURS, strict=True))
MISSING = "not run"
_CLEAR = 1.25
"""Times that differ by less than this factor are within the noise."""
_LINKS = [f"link {link}" for link in LINKS]


def tables(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return the tables of docs/speed.md under their titles, as far as there are runs."""
    races = [
        (task, workers)
        for task, workers in product(TITLES, WORKERS)
        if select(runs, task=task, workers=workers)
    ]
    return {
        "Time to the same loss ÷ DDP's (link N: an all-reduce takes N steps)": [
            _times(runs, races)
        ],
        "Loss, steps to it ÷ DDP's, and step time ÷ step time without a network": [
            _factors(runs, *race) for race in races
        ],
        "Settings after tuning": [_settings(runs)],
    }


def headline(runs: Sequence[Run], links: Sequence[int] = (10, 48)) -> str:
    """Return the README's table: our time beside the best rival's."""
    rows = []
    for task, workers in product(TITLES, WORKERS):
        cells = [cell for link in links for cell in _duel(runs, task, workers, link)]
        if set(cells) != {MISSING}:
            rows.append([_title(task, workers), *cells])
    headings = [each for link in links for each in (f"link {link}: ours", "best rival")]
    return report.markdown(["task", *headings], rows)


def _duel(runs: Sequence[Run], task: str, workers: int, link: int) -> list[str]:
    ours, rival = best_time(runs, task, workers, OURS, link), best_rival(runs, task, workers, link)
    if not ours or not rival:
        return [MISSING, MISSING]
    low, high = sorted(each.value for each in (ours, rival[0]))
    own, other = _marked([ours, rival[0]]) if high >= _CLEAR * low else map(_cell, (ours, rival[0]))
    return [own, f"{other} ({rival[1]})"]


def _title(task: str, workers: int) -> str:
    return f"{TITLES[task]}, {workers} workers"


def _cell(time: Figure | None) -> str:
    return f"{'> ' * time.is_bound}{time.value:.3f}" if time else MISSING


def _marked(times: Sequence[Figure | None]) -> list[str]:
    """Return the cells of times, with the lowest in bold unless it is only a bound."""
    cells = [*map(_cell, times)]
    if (lowest := min(filter(None, times), default=None)) and not lowest.is_bound:
        best = cells[times.index(lowest)]
        return [f"**{cell}**" if cell == best else cell for cell in cells]
    return cells


def _times(runs: Sequence[Run], races: Sequence[tuple[str, int]]) -> str:
    names, rows = [name for name in CONTENDERS if name != DDP], []
    for race, link in product(races, LINKS):
        if any(times := [best_time(runs, *race, name, link) for name in names]):
            is_decided = best_rival(runs, *race, link) and times[names.index(OURS)]
            cells = _marked([*times, Figure(1.0)])[:-1] if is_decided else map(_cell, times)
            tolerance = planned(*race, link).get("tolerance", "default")
            rows.append([_title(*race), str(link), *cells, str(tolerance)])
    return report.markdown(["task", "link", *names, "its tolerance"], rows)


def _factors(runs: Sequence[Run], task: str, workers: int) -> str:
    rows = [
        [f"{name} {_listed(each.variant)}".strip(), *_quality(each), *_speed(each)]
        for name in CONTENDERS
        for place, each in enumerate(entrants(runs, task, workers, name))
        if place == 0
        or (each.trainings() and (workers == 2 or name == OURS or each.share_of_bytes()))
    ]
    quality = [
        "seeds",
        "loss",
        "above DDP's, same seeds",
        *["accuracy, %"] * (task in IMAGES),
        "steps",
    ]
    return report.markdown([_title(task, workers), *quality, "bytes", *_LINKS], rows)


def _quality(entrant: Entrant) -> list[str]:
    own, steps = entrant.trainings().values(), entrant.steps()
    cells = [str(len(own)), f"{fmean(run['loss'] for run in own):.3f}" if own else MISSING]
    cells.append("" if entrant.name in (DDP, FP16) else report.spread(entrant.gaps(), 3))
    if entrant.task in IMAGES:
        cells.append(f"{100 * fmean(run['accuracy'] for run in own):.1f}" if own else "")
    return [*cells, str(steps or MISSING)]


def _speed(entrant: Entrant) -> list[str]:
    share, times = entrant.share_of_bytes(), map(entrant.step_time, LINKS)
    sent = f"1/{1 / share:.0f}".replace("1/1", "1", share > 2 / 3) if share else MISSING
    return [sent, *(f"{time:.2f}" if time else MISSING for time in times)]


def _settings(runs: Sequence[Run]) -> str:
    rows = [
        [TITLES[task], name, _listed(best_settings(runs, task, name))]
        for task, name in product(TITLES, RIVALS)
        if select(runs, task=task, name=name, **TUNING)
    ]
    return report.markdown(["task", "contender", "best of the tries"], rows)


def _listed(options: Options) -> str:
    return ", ".join(f"{key}={value:g}" for key, value in options.items())


def draw(runs: Sequence[Run], path: Path) -> None:
    """Save the times of two workers as bars, with a panel for each task that has ours."""
    tasks = [task for task in TITLES if any(best_time(runs, task, 2, OURS, link) for link in LINKS)]
    columns = 2 if len(tasks) % 2 == 0 else len(tasks)
    report.figure(path, [partial(_panel, runs, task) for task in tasks], columns)


def _panel(runs: Sequence[Run], task: str, axes: Any) -> None:
    names = [name for name in CONTENDERS if name != DDP]
    width = 0.9 / len(names)
    for place, name in enumerate(names):
        shift = width * (place + 0.5) - 0.45
        times = {at + shift: best_time(runs, task, 2, name, link) for at, link in enumerate(LINKS)}
        if times := {at: time for at, time in times.items() if time}:
            heights = [time.value for time in times.values()]
            bars = axes.bar([*times], heights, 0.9 * width, color=COLOURS[name], label=name)
            axes.bar_label(bars, [*map(_cell, times.values())], rotation=90, padding=2, fontsize=7)
    axes.axhline(1, color=COLOURS[DDP], linestyle=":", linewidth=1, label=DDP)
    ticks = [f"{link}" + f", {1e3 * trip:.0f} ms" * bool(trip) for link, trip in LINKS.items()]
    axes.set_xticks(range(len(LINKS)), ticks)
    labels = {
        "xlabel": "link: all-reduce time ÷ compute time",
        "ylabel": "time ÷ DDP's (lower is better)",
    }
    title = f"Time to the same loss: {_title(task, 2)}"
    report.style(axes, title, yscale="log", ylim=(0.015, 4), xlim=(-0.5, 3.5), **labels)
    axes.legend(frameon=False, fontsize=7.5, loc="upper right", ncols=2)
    axes.yaxis.set_major_formatter("{x:g}")
    axes.grid(False)
