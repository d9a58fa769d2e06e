"""The tables of all trainings, for docs/results.md."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.quality import ablations
from benchmarks.quality.rows import ABLATED_ROWS, ROWS, SEEDS
from benchmarks.quality.runs import (
    DDP,
    FOUR_BITS,
    LINE,
    QUANTIZED,
    WITHOUT_COLUMNS,
    ddp_workers,
    recipe,
)
from benchmarks.quality.tasks import HELD_OUT, TASKS

MISSING, DIVERGED = "not run", "diverged"
HEADINGS = (
    "task",
    "workers",
    "method",
    "bytes ÷ DDP's",
    "steps that wait",
    "loss - DDP's",
    "accuracy - DDP's, points",
    "seeds",
)
Pairs = list[tuple[Run, Run]]
"""Runs, each with DDP's of the same seed."""


def paired(
    runs: Sequence[Run], seeds: Sequence[int], task: str, workers: int, method: str, real: bool
) -> Pairs:
    """Return the runs of a method for which DDP has run too."""
    ddp = select(runs, task=task, workers=ddp_workers(task, workers), method=DDP)
    by_seed = {run["seed"]: run for run in ddp if run["seed"] in seeds}
    own = select(runs, task=task, workers=workers, method=method)
    own = [run for run in own if run.get("real", False) == real and run["seed"] in by_seed]
    return [(run, by_seed[run["seed"]]) for run in own]


def has_diverged(pairs: Pairs) -> bool:
    return any(run["loss"] is None for pair in pairs for run in pair)


def gaps(pairs: Pairs, key: str) -> list[float]:
    """Return a value less DDP's, seed by seed."""
    return [ours[key] - ddp[key] for ours, ddp in pairs if key in ours]


def mean(pairs: Pairs, key: str) -> float:
    return fmean(ours[key] for ours, _ in pairs)


def exchanges(pairs: Pairs) -> float:
    """Return the mean number of exchanges in a step that waits; 0 if none does."""
    waits = mean(pairs, "waits")
    return waits and fmean(ours["waits"] * ours["exchanges"] for ours, _ in pairs) / waits


def fraction(pairs: Pairs) -> str:
    """Return the share of DDP's bytes as 1/n, unless it is large."""
    sent = mean(pairs, "bytes")
    return f"1/{1 / sent:.0f}" if 0 < sent < 0.3 else f"{sent:.2f}"


def losses(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return a line for each method of `ROWS`, and for each other one that has run."""
    lines = [(*row[:2], each, False) for row in ROWS for each in row.methods]
    lines += sorted(
        (run["task"], run["workers"], run["method"], run.get("real", False))
        for run in runs
        if run["task"] in TASKS and run["seed"] in seeds
        if not run["method"].startswith((DDP, QUANTIZED, *ablations.ABLATIONS))
    )
    lines.sort(key=lambda line: ([*TASKS].index(line[0]), line[1]))
    rows = [[*_title(*each), *_cells(paired(runs, seeds, *each))] for each in dict.fromkeys(lines)]
    return report.markdown(HEADINGS, rows)


def quantized(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the runs of quantized gradients, each beside `WITHOUT_COLUMNS` and `LINE`."""
    own = (run for run in runs if run["method"].startswith(QUANTIZED) and run["seed"] in seeds)
    lines = {
        (run["task"], run["workers"], run["method"].replace(WITHOUT_COLUMNS, FOUR_BITS))
        for run in own
    }
    rows = []
    for task, workers, method in sorted(lines, key=lambda line: ([*TASKS].index(line[0]), line)):
        pairs, without, streamed = (
            paired(runs, seeds, task, workers, each, False)
            for each in (method, WITHOUT_COLUMNS, LINE)
        )
        cells = _gap(pairs), _gap(without) * (method == FOUR_BITS), _gap(streamed)
        bits = str(recipe(method).gradient_bits)
        rows.append([task, str(workers), bits, *cells, str(len(pairs))])
    others = "the same with `column_scales=False`", f"the same for `{LINE}`"
    headings = "task", "workers", "bits", "loss - DDP's", *others, "seeds"
    return report.markdown(headings, rows)


def ablated(runs: Sequence[Run]) -> str:
    """Return for each task the default rule against DDP, and each ablation against that rule."""
    lines: dict[tuple[str, int], list[list[str]]] = {}
    for task, workers, (method, name), _ in ABLATED_ROWS:
        usual, changed = (
            paired(runs, ablations.SEEDS, task, workers, each, False) for each in (method, name)
        )
        pairs = [(a, b) for a, _ in changed for b, _ in usual if a["seed"] == b["seed"]]
        title = f"**{task}, {workers} workers{', ring' * (method != LINE)}**"
        lines.setdefault((task, workers), [[title, *_costs(usual)]]).append([name, *_costs(pairs)])
    headings = "task, and change", "difference in loss", "bytes ÷ DDP's", "blocking bits"
    return report.markdown(headings, [line for of_task in lines.values() for line in of_task])


def _costs(pairs: Pairs) -> list[str]:
    if not pairs or has_diverged(pairs):
        return [_gap(pairs), "", ""]
    return [_gap(pairs), fraction(pairs), f"{mean(pairs, 'blocking_bits'):.2f}"]


def _gap(pairs: Pairs) -> str:
    if not pairs or has_diverged(pairs):
        return DIVERGED if pairs else MISSING
    loss, points = report.spread(gaps(pairs, "loss"), 3), report.spread(gaps(pairs, "accuracy"))
    return f"{loss}; {points} points" if points else loss


def _title(task: str, workers: int, method: str, real: bool) -> list[str]:
    arguments = method.removeprefix("controlled_streaming(")
    shown = f"`{method if arguments == method else arguments[:-1]}`"
    name = task + " (held out)" * (task in HELD_OUT and task != "lars")  # it has a rule now
    return [name, f"{workers}{', real ranks' * real}", "default" if method == LINE else shown]


def _cells(pairs: Pairs) -> list[str]:
    if not pairs:
        return ["", "", MISSING, "", "0"]
    if has_diverged(pairs):
        return ["", "", DIVERGED, "", str(len(pairs))]
    waits = f"{mean(pairs, 'waits'):.0%}"
    waits += f", {exchanges(pairs):.1f} exchanges" * (round(exchanges(pairs), 1) > 1)
    loss, points = report.spread(gaps(pairs, "loss"), 3), report.spread(gaps(pairs, "accuracy"))
    return [fraction(pairs), waits, loss, points, str(len(pairs))]
