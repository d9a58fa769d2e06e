"""Tables of the race."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.race.contenders import CONTENDERS, DDP, FP16, OURS, RIVALS, Options
from benchmarks.race.losses import TUNING, WORKERS, best_settings
from benchmarks.race.scores import AHEAD, Entrant, Figure, best_time, entrants, planned, verdict
from benchmarks.race.seconds import LINKS
from benchmarks.race.tasks import IMAGES

KEPT = Path(__file__).parents[1] / "results" / "race.json"
TITLES = {"language_model": "GPT", "resnet": "ResNet", "vit": "ViT", "muon": "GPT with Muon"}
_COLOURS = ("#4c4c4c", "#a6a6a6", "#e69f00", "#009e73", "#cc79a7", "#0072b2")
COLOURS = dict(zip(CONTENDERS, _COLOURS, strict=True))
MISSING = "not run"
_RACERS = [OURS, *(name for name in CONTENDERS if name not in (DDP, OURS))]
_LINKS = [f"link {link}" for link in LINKS]
Race = tuple[str, int]
"""A task, and a number of workers."""


def tables(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return all tables under their titles, as far as there are runs; docs/speed.md has two."""
    races = _races(runs)
    return {
        "Times as fast as DDP (link N: an all-reduce takes N steps)": [_speed_ups(runs, races)],
        "Our loss, DDP's steps to it, and step time ÷ step time without a network": [
            _our_factors(runs, races)
        ],
        "The same for all contenders": [_factors(runs, *race) for race in races],
        "Settings after tuning": [_settings(runs)],
        "The README's table": [headline(runs)],
    }


def headline(runs: Sequence[Run], link: int = 10) -> str:
    """Return the README's table: how many times as fast we are, and at what loss."""
    rows = []
    for race in _races(runs):
        ours = Entrant(runs, *race, OURS, planned(*race, link))
        own, fp16 = ours.time(link), best_time(runs, *race, FP16, link)
        if own is None or fp16 is None:
            continue
        over_fp16 = Figure(own.value / fp16.value, own.is_bound)
        gap = f"{fmean(ours.gaps()):+.3f}"
        title = _title(*race) + f", `{_listed(ours.variant)}`" * bool(ours.variant)
        rows.append([title, _speed_up(own), _speed_up(over_fp16), gap + _points(ours)])
    headings = "task", "times as fast as DDP", "as its fp16 hook", "loss - DDP's, same steps"
    return report.markdown(headings, rows)


def _races(runs: Sequence[Run]) -> list[Race]:
    races = product(TITLES, WORKERS)
    return [(task, n) for task, n in races if select(runs, task=task, workers=n)]


def _title(task: str, workers: int) -> str:
    return f"{TITLES[task]}, {workers} workers"


def _points(entrant: Entrant) -> str:
    if entrant.task not in IMAGES:
        return ""
    return f" ({100 * fmean(entrant.gaps('accuracy')):+.1f} points)"


def _speed_up(time: Figure | None) -> str:
    if not time:
        return MISSING
    digits = 0 if 1 / time.value >= 9.95 else 1
    return f"{'< ' * time.is_bound}{1 / time.value:.{digits}f}"


def _speed_ups(runs: Sequence[Run], races: Sequence[Race]) -> str:
    rows = []
    for race, link in product(races, LINKS):
        times = [best_time(runs, *race, name, link) for name in _RACERS]
        if any(times):
            cells = [*map(_speed_up, times)]
            if (found := verdict(runs, *race, link)) == AHEAD:
                cells[0] = f"**{cells[0]}**"
            rows.append([_title(*race), str(link), *cells, found or ""])
    return report.markdown(["task", "link", *_RACERS, "against the best rival"], rows)


def _our_factors(runs: Sequence[Run], races: Sequence[Race]) -> str:
    rows = []
    for race in races:
        for each in entrants(runs, *race, OURS):
            raced = [n for n in LINKS if planned(*race, n) == each.variant and each.step_time(n)]
            if raced:
                times = (f"{each.step_time(n):.2f}" if n in raced else "" for n in LINKS)
                gap = report.spread(each.gaps(), 3) + _points(each)
                tolerance = str(each.variant.get("tolerance", "default"))
                quality = str(len(each.gaps())), gap, str(each.steps())
                rows.append([_title(*race), tolerance, *quality, _speed(each)[0], *times])
    headings = "task", "`tolerance`", "seeds", "loss - DDP's", "steps", "bytes"
    return report.markdown([*headings, *_LINKS], rows)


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
