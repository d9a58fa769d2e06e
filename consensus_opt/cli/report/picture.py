"""Draws a run: one panel for each thing that it has measured, over the steps.

Rounds are pooled into a few hundred points at most, so that a long run stays readable. The figure
is made without pyplot, and needs no display.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, MaxNLocator, PercentFormatter, StrMethodFormatter
from numpy.typing import NDArray

from consensus_opt.cli.report import text, waiting
from consensus_opt.cli.report.files import Column, Table
from consensus_opt.cli.report.run import Run, steps_of

_OURS, _REFERENCE, _SLOW, _OTHERS = "#0072b2", "#333333", "#d55e00", "#b0b0b0"
_CONTROL = "#009e73"
_RANKS = _OURS, "#009e73", "#cc79a7", "#56b4e9", "#333333", "#999933"
_DECADES = 5
_POINTS, _FEWER_POINTS = 300, 60
"""Times and bytes jump from round to round, and get fewer points than the distance."""


class _Pooled:
    """Consecutive records, pooled into at most ``points`` groups."""

    def __init__(self, table: Table, points: int = _POINTS) -> None:
        self._starts = np.unique(np.linspace(0, len(table), points, endpoint=False).astype(int))
        self.steps = self.mean(table["step"])
        self.style: dict[str, Any] = {"marker": "." if len(table) < 30 else ""}

    def mean(self, values: NDArray[Any]) -> NDArray[Any]:
        return self.ratio(values, np.ones(len(values)))

    def ratio(self, above: Column, below: Column) -> Column:
        """Return the ratio of the sums over the records that have both; NaN without any."""
        is_known = np.isfinite(above + below)
        a, b = (np.add.reduceat(np.where(is_known, v, 0), self._starts) for v in (above, below))
        return np.asarray(a / np.where(b > 0, b, np.nan))

    def extremes(self, values: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
        return np.fmin.reduceat(values, self._starts), np.fmax.reduceat(values, self._starts)


def draw(run: Run) -> Figure:
    """Return the picture of a run."""
    rounds = run.rounds
    is_real = not run.is_simulated
    wanted: dict[Callable[[Axes, Run], None], Any] = {
        _distance: (rounds["distance"] > 0).any() or (rounds["radius"] > 0).any(),
        _bytes: True,
        _waiting: is_real and waiting.times(rounds)[1].any(),
        _step_times: is_real and (rounds["slowest_step"] > 0).any(),
    }
    panels = [panel for panel, has_data in wanted.items() if has_data]
    figure = Figure(figsize=(9, 0.8 + 1.9 * len(panels)), layout="constrained")
    figure.suptitle(text.title(run), fontweight="bold", parse_math=False)
    column = figure.subplots(len(panels), sharex=True, squeeze=False)[:, 0]
    for axes, panel in zip(column, panels, strict=True):
        panel(axes, run)
        marks = ("resumed", ":", run.resumes), ("new method", "-.", run.method_changes["step"])
        for name, style, steps in marks:
            for i, step in enumerate(steps):
                label = name if i == 0 and axes is column[0] else None
                axes.axvline(step, color=_OTHERS, linestyle=style, label=label)
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(axis="y", alpha=0.25)
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False, fontsize=9)
    column[-1].set_xlabel("step")
    column[-1].xaxis.set_major_locator(MaxNLocator(7, integer=True, steps=[1, 2, 5, 10]))
    column[-1].xaxis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
    return figure


def _distance(axes: Axes, run: Run) -> None:
    rounds = run.rounds
    pooled = _Pooled(run.rounds)
    name = "radius" if (rounds["radius"] > 0).any() else "distance"
    axes.plot(pooled.steps, pooled.mean(rounds[name]), color=_OURS, label=name, **pooled.style)
    if len(rounds) > _POINTS:
        band = pooled.extremes(rounds[name])
        axes.fill_between(pooled.steps, *band, color=_OURS, alpha=0.2, lw=0, label="its range")
    pull: Column = rounds["pull"]
    aim = rounds["push"] / np.where(pull > 0, pull, np.nan)
    for label, values in ("target", rounds["target"]), ("aim: push ÷ pull", aim):
        if (values > 0).any():
            axes.plot(pooled.steps, pooled.mean(values), "--", color=_REFERENCE, label=label)
    axes.set_title(
        "Distance from the mean" if name == "radius" else "Consensus distance", loc="left"
    )
    _shade_phases(axes, run)
    positive = rounds[name][rounds[name] > 0]
    # Phases differ by orders of magnitude, as do the steps of a run that diverges.
    if run.phases or positive.max() > 100 * np.median(positive):
        axes.set_yscale("log")
        if run.phases:  # some exchanges give the exact mean, and leave only rounding error
            top = axes.dataLim.y1
            axes.set_ylim(max(axes.get_ylim()[0], top / 10**_DECADES), 2 * top)
    else:
        _from_zero(axes)


def _shade_phases(axes: Axes, run: Run) -> None:
    """Shade each phase up to the first step of the next, and name each kind once."""
    phases = run.phases
    edges = [*(phase.rounds["step"][0] for phase in phases), run.rounds["step"][-1]]
    labels = set()
    for phase, (start, end) in zip(phases, pairwise(edges), strict=True):
        label = "with control" if phase.is_controlled else "without control"
        color = _CONTROL if phase.is_controlled else _OTHERS
        shown = None if label in labels else label
        axes.axvspan(start, end, color=color, alpha=0.15, lw=0, zorder=0, label=shown)
        labels.add(label)


def _bytes(axes: Axes, run: Run) -> None:
    rounds = run.rounds
    pooled = _Pooled(run.rounds, _FEWER_POINTS)
    steps = steps_of(run.rounds)
    sent = pooled.ratio(rounds["bytes_sent"], steps)
    ddp = pooled.mean(rounds["ddp_step_bytes"])
    if (ddp > 0).any():
        axes.plot(pooled.steps, ddp, "--", color=_REFERENCE, label="DDP", **pooled.style)
    axes.plot(pooled.steps, sent, color=_OURS, label="this run", **pooled.style)
    axes.set_title(f"Bytes sent per step, by {text.sender(run)}", loc="left")
    if ((sent > 0) & (ddp > 10 * sent)).any():
        axes.set_yscale("log")
        low, high = np.log10([sent[sent > 0].min(), np.nanmax([sent, ddp])])
        axes.set_ylim(10 ** np.floor(low), 10 ** np.ceil(high + 0.05))
        axes.minorticks_off()
    else:
        _from_zero(axes)
    axes.yaxis.set_major_formatter(EngFormatter("B"))


def _waiting(axes: Axes, run: Run) -> None:
    slow = waiting.stragglers(run.since_last_change())
    are_many = len(run.ranks) > len(_RANKS)
    labels = set()
    for i, (label, table) in enumerate(run.ranks.items()):
        color = _RANKS[i % len(_RANKS)]
        pooled = _Pooled(table, _FEWER_POINTS)
        if waiting.is_of_any(table, slow):
            color, label = _SLOW, f"{label}, straggler"
        elif are_many:
            color, label = _OTHERS, "one rank each"
        waits = pooled.ratio(*waiting.times(table)).clip(max=1)
        if len(gaps := np.diff(table["round"])):  # no line where an elastic job lacked this rank
            waits[pooled.extremes(np.append(0, gaps))[1] > 3 * np.median(gaps)] = np.nan
        style = {"color": color, "zorder": 2 + (color == _SLOW), **pooled.style}
        axes.plot(pooled.steps, waits, label=None if label in labels else label, **style)
        labels.add(label)
    axes.set_title("Share of the time spent waiting", loc="left")
    _from_zero(axes)
    axes.yaxis.set_major_formatter(PercentFormatter(1))


def _step_times(axes: Axes, run: Run) -> None:
    pooled = _Pooled(run.rounds, _FEWER_POINTS)
    for name, color in ("slowest", _SLOW), ("fastest", _OURS):
        seconds = pooled.mean(run.rounds[f"{name}_step"])
        axes.plot(pooled.steps, seconds, color=color, label=f"{name} rank", **pooled.style)
    if (seconds := waiting.times(run.rounds)[1]).any():
        total = pooled.ratio(seconds, steps_of(run.rounds))
        label = "with rounds\nand waiting"
        axes.plot(pooled.steps, total, color=_REFERENCE, label=label, zorder=1, **pooled.style)
    axes.set_title("Time of a step", loc="left")
    _from_zero(axes)
    axes.yaxis.set_major_formatter(EngFormatter("s"))


def _from_zero(axes: Axes) -> None:
    top = axes.dataLim.y1
    axes.set_ylim(0, 1.1 * top if top > 0 else 1)
