"""The tables of all trainings, for docs/results.md and benchmarks/README.md."""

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
    ddp_workers,
)
from benchmarks.quality.tasks import HELD_OUT, TASKS

MISSING, DIVERGED = "not run", "diverged"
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


def _lines(runs: Sequence[Run], seeds: Sequence[int]) -> list[tuple[str, int, str, bool]]:
    """Return task, workers, method and `real` of each row, and of all else that has run."""
    lines = {(*row[:2], each, False) for row in ROWS for each in row.methods}
    lines |= {
        (run["task"], run["workers"], run["method"], run.get("real", False))
        for run in runs
        if run["task"] in TASKS and run["seed"] in seeds
        if not run["method"].startswith((DDP, *ablations.ABLATIONS))
    }
    return sorted(lines, key=lambda line: ([*TASKS].index(line[0]), line))


def defaults(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP of both methods. Brackets count the seeds where some are missing."""
    rows = []
    for task, workers in dict.fromkeys(line[:2] for line in _lines(runs, seeds)):
        both = [paired(runs, seeds, task, workers, each, False) for each in (FOUR_BITS, LINE)]
        cells = (_gap(each) + f" ({len(each)})" * (0 < len(each) < len(seeds)) for each in both)
        rows.append([_name(task), str(workers), *cells, _traffic(both[1])])
    headings = f"`{FOUR_BITS}`", f"`{LINE}`", "its bytes; blocking steps"
    return report.markdown(["task", "workers", *headings], rows)


def variants(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP of the other methods and arguments, and of runs on real ranks."""
    rows = []
    for task, workers, method, real in _lines(runs, seeds):
        if real or method not in (FOUR_BITS, LINE):
            pairs = paired(runs, seeds, task, workers, method, real)
            names = _name(task), f"{workers}{', real ranks' * real}", f"`{method}`"
            rows.append([*names, _gap(pairs), _traffic(pairs), str(len(pairs))])
    headings = "method", "loss - DDP's", "bytes; blocking steps", "seeds"
    return report.markdown(["task", "workers", *headings], rows)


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


def _name(task: str) -> str:
    return task + " (held out)" * (task in HELD_OUT and task != "lars")  # it has a rule now


def _traffic(pairs: Pairs) -> str:
    if not pairs or has_diverged(pairs):
        return ""
    if "waits" not in pairs[0][0]:
        return fraction(pairs)
    several = f", {exchanges(pairs):.1f} exchanges" * (round(exchanges(pairs), 1) > 1)
    return f"{fraction(pairs)}; {mean(pairs, 'waits'):.0%}{several}"
