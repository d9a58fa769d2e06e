"""The tables of all trainings. docs/results.md shows the first one."""

from collections.abc import Sequence
from itertools import chain
from statistics import fmean
from typing import NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.quality.rows import (
    FACTOR_TASKS,
    FACTOR_WORKERS,
    LOW_RANK_ROWS,
    ROWS,
    SEEDS,
)
from benchmarks.quality.runs import (
    DDP,
    FACTORS,
    FOUR_BITS,
    LINE,
    LOW_RANK,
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


class _Setup(NamedTuple):
    """What the seeds of a training have in common. `real` means real ranks, not stacked workers."""

    task: str
    workers: int
    method: str
    real: bool = False


def _setups(runs: Sequence[Run], seeds: Sequence[int]) -> list[_Setup]:
    """Return the setups of `ROWS` and all others that have run, without DDP and low rank."""
    setups = {_Setup(row.task, row.workers, method) for row in ROWS for method in row.methods}
    for run in runs:
        is_left_out = run["method"].startswith((DDP, LOW_RANK))
        if run["task"] in TASKS and run["seed"] in seeds and not is_left_out:
            setups.add(_Setup(run["task"], run["workers"], run["method"], run.get("real", False)))
    return sorted(setups, key=lambda setup: (list(TASKS).index(setup.task), setup))


def defaults(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP of both methods. Brackets count the seeds where some are missing."""
    rows = []
    for task, workers in dict.fromkeys((each.task, each.workers) for each in _setups(runs, seeds)):
        quantized = paired(runs, seeds, task, workers, FOUR_BITS, real=False)
        streamed = paired(runs, seeds, task, workers, LINE, real=False)
        cells = _counted(quantized, seeds), _counted(streamed, seeds), _traffic(streamed)
        rows.append([_name(task), str(workers), *cells])
    headings = f"`{FOUR_BITS}`", f"`{LINE}`", "its bytes; blocking steps"
    return report.markdown(["task", "workers", *headings], rows)


def of_low_rank(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP of two workers that send an eighth of the bytes of all signs."""
    rows = []
    for task, workers, *_ in LOW_RANK_ROWS:
        if pairs := paired(runs, seeds, task, workers, LOW_RANK, real=False):
            rows.append([_name(task), _gap(pairs), fraction(pairs), str(len(pairs))])
    return report.markdown(["task", f"`{LOW_RANK}` - DDP", "bytes", "seeds"], rows)


def of_factors(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP and the bytes of low-rank gradients, for the tasks that have run."""
    rows = []
    for task in FACTOR_TASKS:
        found = [paired(runs, seeds, task, n, FACTORS, real=False) for n in FACTOR_WORKERS]
        if any(found):
            cells = ((_counted(pairs, seeds), _traffic(pairs)) for pairs in found)
            rows.append([task, *chain(*cells)])
    headings = ((f"{n} workers: loss - DDP's", "bytes") for n in FACTOR_WORKERS)
    return report.markdown(["task", *chain(*headings)], rows)


def variants(runs: Sequence[Run], seeds: Sequence[int] = SEEDS) -> str:
    """Return the gap to DDP of the other methods and arguments, and of runs on real ranks."""
    rows = []
    for task, workers, method, real in _setups(runs, seeds):
        if real or method not in (FOUR_BITS, LINE):
            pairs = paired(runs, seeds, task, workers, method, real)
            count = f"{workers}, real ranks" if real else str(workers)
            names = _name(task), count, f"`{method}`"
            rows.append([*names, _gap(pairs), _traffic(pairs), str(len(pairs))])
    headings = "method", "loss - DDP's", "bytes; blocking steps", "seeds"
    return report.markdown(["task", "workers", *headings], rows)


def _gap(pairs: Pairs) -> str:
    if not pairs or has_diverged(pairs):
        return DIVERGED if pairs else MISSING
    loss, points = report.spread(gaps(pairs, "loss"), 3), report.spread(gaps(pairs, "accuracy"))
    return f"{loss}; {points} points" if points else loss


def _counted(pairs: Pairs, seeds: Sequence[int]) -> str:
    return f"{_gap(pairs)} ({len(pairs)})" if 0 < len(pairs) < len(seeds) else _gap(pairs)


def _name(task: str) -> str:
    if task in HELD_OUT and task != "lars":  # the package has a rule that was made for LARS
        return f"{task} (held out)"
    return task


def _traffic(pairs: Pairs) -> str:
    if not pairs or has_diverged(pairs):
        return ""
    if "waits" not in pairs[0][0]:
        return fraction(pairs)
    text = f"{fraction(pairs)}; {mean(pairs, 'waits'):.0%}"
    if round(exchanges(pairs), 1) > 1:
        text += f", {exchanges(pairs):.1f} exchanges"
    return text
