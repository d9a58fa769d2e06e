"""Runs of `benchmarks.race` as a table and as a picture."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, isinf
from statistics import fmean, median
from typing import Any

from rich.table import Table

from benchmarks.common import report
from benchmarks.common.report import COLOURS, Run, by_name
from benchmarks.race.runs import ALONE, CONTENDERS, LOOK_EVERY, STEP_SECONDS

ACCURACY = 0.95
SHOWN = {
    "DDP": ("DDP", COLOURS[0]),
    "torch PostLocalSGDOptimizer": ("torch's PostLocalSGDOptimizer", "#a6a6a6"),
    "local SGD, delay 4": ("local_sgd(4, delay=4)", COLOURS[1]),
    "DPPF, delay 4, bf16": ('dppf(4, delay=4, compress="bf16")', COLOURS[2]),
}
"""Methods that are drawn, with their labels and colours."""
CAPTION = "medians over the seeds; at the end: mean accuracy after the last step"


def seconds_to(run: Run, accuracy: float = ACCURACY) -> float:
    """Return when a run first was that accurate; infinity where it never was."""
    return next((seconds for seconds, reached in run["curve"] if reached >= accuracy), inf)


def tables(runs: Sequence[Run]) -> list[Table]:
    """Return the time to the accuracy, and that of a step, by method and network."""
    title = f"Seconds to {ACCURACY:.0%} accuracy (times as fast as DDP), by network"
    found = [table(runs, title, to_accuracy)]
    if any(run["name"] == ALONE for run in runs):
        found.append(table(runs, f"Time of a step ({ALONE}: 1), by network", of_a_step))
    return found


def table(runs: Sequence[Run], title: str, cell: Callable[[Sequence[Run], str, str], str]) -> Table:
    """One row for each method, with a cell for each network: medians over the seeds."""
    networks = list(dict.fromkeys(run["network"] for run in runs))
    found, rows = by_name(runs), []
    for name in filter(found.get, CONTENDERS):
        own = found[name]
        cells = [cell(runs, name, network) for network in networks]
        last = fmean(run["curve"][-1][1] for run in own)
        rows.append([name, *cells, f"{last:.1%}", str(len({run["seed"] for run in own}))])
    return report.table(title, ["method", *networks, "at the end", "seeds"], rows, CAPTION)


def to_accuracy(runs: Sequence[Run], name: str, network: str) -> str:
    """Return the seconds, and how many times DDP's speed that is."""
    own, ddp = typical(runs, name, network), typical(runs, "DDP", network)
    return "-" if isinf(own) else f"{own:.1f} ({ddp / own:.1f}x)"


def of_a_step(runs: Sequence[Run], name: str, network: str) -> str:
    """Return how long a step takes, in steps of workers that never communicate."""
    here = [run for run in runs if run["network"] == network]
    last = {(run["name"], run["seed"]): run["curve"][-1][0] for run in here}
    seeds = [seed for own, seed in last if own == name and (ALONE, seed) in last]
    ratios = [last[name, seed] / last[ALONE, seed] for seed in seeds]
    return f"{median(ratios):.2f}" if ratios else "-"


def typical(runs: Sequence[Run], name: str, network: str) -> float:
    """Return the median seconds of a method behind a network; infinity without runs."""
    own = [run for run in runs if (run["name"], run["network"]) == (name, network)]
    return median(map(seconds_to, own)) if own else inf


def panel(axes: Any, runs: Sequence[Run]) -> None:
    """Draw a group of bars for each network: the seconds that each method takes."""
    networks = list(dict.fromkeys(run["network"] for run in runs))
    names = [name for name in SHOWN if any(run["name"] == name for run in runs)]
    width = 0.8 / max(1, len(names))
    for place, name in enumerate(names):
        label, colour = SHOWN[name]
        shift = width * (place - (len(names) - 1) / 2)
        bars = {at: typical(runs, name, network) for at, network in enumerate(networks)}
        bars = {at: seconds for at, seconds in bars.items() if not isinf(seconds)}
        x = [at + shift for at in bars]
        axes.bar(x, list(bars.values()), 0.9 * width, color=colour, label=label)
        for at, seconds in bars.items() if place else ():
            text = f"{typical(runs, 'DDP', networks[at]) / seconds:.1f}x"
            axes.annotate(text, (at + shift, seconds), ha="center", va="bottom", fontsize=8)
    looks = [sum(reached < ACCURACY for _, reached in run["curve"]) + 1 for run in runs]
    axes.axhline(median(looks) * LOOK_EVERY * STEP_SECONDS, color="k", linestyle=":", linewidth=1)
    axes.set_xticks(range(len(networks)), networks)
    axes.set(xlabel="network between 4 machines", ylabel=f"seconds to {ACCURACY:.0%} accuracy")
    report.style(axes, "Time to the same accuracy (dotted: computing alone)")
    axes.grid(False)
