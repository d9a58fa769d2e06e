"""Joins the records of files into one run: a history for each rank, with each round once.

The ranks share no name for their run, because agreeing on one would take a message. So a *process*
is known by the time at which it started, and a *launch* is the set of processes that lived at the
same time. A launch that begins after round 1 has resumed the launch before it, and replaces the
rounds that it repeats.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from consensus_opt.cli.report.files import Column, File, Table
from consensus_opt.cli.report.words import listed
from consensus_opt.worker.log.wording import counted

_CLOCK_SKEW = 60.0
"""Seconds by which the clocks of two nodes may differ."""


class Phase(NamedTuple):
    """Consecutive rounds that all have a target for their distance, or all have none."""

    rounds: Table
    is_controlled: bool


@dataclass(frozen=True)
class Run:
    """The records of one training.

    Attributes:
        ranks: The history of each rank by its label: "rank 0", or for older records their file.
        rounds: One record for each round, taken from the first rank that has recorded it.
        resumes: The first steps of the launches that resumed it.
        notes: What was left out or replaced.
    """

    ranks: dict[str, Table]
    rounds: Table
    resumes: list[float]
    notes: list[str]

    @property
    def method(self) -> str:
        """The name of the last recipe; empty for older records."""
        return str(self.rounds["method"][-1])

    @property
    def is_auto(self) -> bool:
        """Whether ``auto()`` has chosen the method."""
        return any(self.rounds["decision"])

    @property
    def changes(self) -> Table:
        """The rounds with another number of workers than the one before."""
        return self.rounds[1:][np.abs(np.diff(self.rounds["workers"])) > 0]

    @property
    def method_changes(self) -> Table:
        """The first record of each method after the first.

        A resume marks its method as new again, which does not count as a change.
        """
        marked = self.rounds[self.rounds["new_method"] != ""]
        earlier = np.concatenate([[""], marked["new_method"][:-1]])[: len(marked)]
        is_new = (marked["new_method"] != earlier) & (marked["round"] > self.rounds["round"][0])
        changes: Table = marked[is_new]
        return changes

    @property
    def phases(self) -> list[Phase]:
        """The stretches of ``consensus_control`` with and without control, if it has both."""
        rounds = self.rounds[self.rounds["method"] == "consensus_control"]
        measured = rounds[np.isfinite(rounds["distance"])]
        is_controlled = np.isfinite(measured["target"])
        starts = np.flatnonzero(np.diff(is_controlled)) + 1
        if not len(starts):
            return []
        parts = np.split(measured, starts)
        return [Phase(part, bool(np.isfinite(part["target"][0]))) for part in parts]

    def since_last_change(self) -> Run:
        """Return the part of the run since its method or its number of workers last changed."""
        first = np.concatenate([self.method_changes, self.changes])["round"].max(initial=0)
        ranks = {label: table[table["round"] >= first] for label, table in self.ranks.items()}
        ranks = {label: table for label, table in ranks.items() if len(table)}
        return replace(self, ranks=ranks, rounds=self.rounds[self.rounds["round"] >= first])

    @property
    def last_step(self) -> float:
        """The step of the last round.

        A round that is made ahead of its step may name the step after the end of training, which is
        corrected here.
        """
        step = self.rounds["step"][-1]
        total = self.rounds["total_steps"][-1]
        return float(step - (step == total + 1))

    @property
    def is_simulated(self) -> bool:
        """Whether one process held all workers."""
        return bool(self.method) and math.isnan(self.rounds["rank"][-1])


def steps_of(table: Table) -> NDArray[Any]:
    """Return the steps that each round stands for; also where records before it are missing."""
    steps = table["step"]
    rounds = table["round"]
    between = np.diff(steps) / np.diff(rounds)
    first = between[0] if len(between) else steps[0] / max(rounds[0], 1)
    return np.concatenate([[first], between]).clip(0)


class _Process(NamedTuple):
    file: str
    table: Table
    started: float
    ended: float


def join(files: Sequence[File]) -> Run:
    """Return the run that the files hold; of runs that follow each other in a file, the last."""
    notes: list[str] = []
    runs: list[list[list[_Process]]] = []  # the launches of each
    for launch in _launches([*_processes(files)]):
        if not runs or min(process.table["round"][0] for process in launch) <= 1:
            runs.append([])
        runs[-1].append(launch)
    *earlier, launches = runs
    names = {process.file for process in chain(*launches)}
    stale = [[process for process in chain(*run) if process.file not in names] for run in earlier]
    if others := [*filter(None, stale)]:
        raise _mixed([*others, [*chain(*launches)]])
    if earlier:
        left = counted(len(earlier), "earlier run")
        notes.append(f"Training began again at step 0; this leaves out {left} in the same files.")
    for launch in launches:
        if len(groups := _agreeing(launch)) > 1:
            raise _mixed(groups)
    return _stitched(launches, notes)


def _processes(files: Sequence[File]) -> Iterator[_Process]:
    parts = defaultdict[float, list[tuple[str, Table]]](list)
    for name, table, _ in files:
        times: Column = table["started"] + table["time"]
        if len(older := table[np.isnan(times)]):
            yield _Process(name, _latest(older), -math.inf, -math.inf)
        starts: Column = table["started"]
        for started in np.unique(starts[np.isfinite(times)]).tolist():
            parts[started].append((name, table[starts == started]))
    for started, found in parts.items():  # a file may have been rotated or copied
        table = np.concatenate([part for _, part in found])
        table = _latest(table[np.argsort(table["time"], kind="stable")])
        yield _Process(found[0][0], table, started, table["time"][-1])


def _latest(table: Table) -> Table:
    """Drop the rounds that a later record repeats or goes back behind."""
    lowest_after = np.minimum.accumulate(np.append(table["round"][1:], np.inf)[::-1])[::-1]
    return table[table["round"] < lowest_after]


def _launches(processes: list[_Process]) -> list[list[_Process]]:
    launches: list[list[_Process]] = []
    ended = -math.inf
    ranks = set[float]()
    for process in sorted(processes, key=lambda process: process.started):
        rank, workers = process.table["rank"][0], process.table["workers"][0]
        is_peer = launches and rank not in ranks and not math.isnan(rank)
        is_peer = is_peer and workers == launches[-1][0].table["workers"][0]
        if not launches or process.started > ended + _CLOCK_SKEW * bool(is_peer):
            launches.append([])
            ranks = set()
        launches[-1].append(process)
        ended = max(ended, process.ended)
        ranks.add(rank)
    return launches


def _agreeing(launch: list[_Process]) -> list[list[_Process]]:
    """Group the processes that may be ranks of one job.

    Each process is compared with the member of a group that has the most records.
    """
    groups: list[list[_Process]] = []
    for process in sorted(launch, key=lambda process: -len(process.table)):
        for group in groups:
            twins = [other for other in group if other.table["rank"][0] == process.table["rank"][0]]
            if all(_agree(process.table, other.table) for other in (group[0], *twins)):
                group.append(process)
                break
        else:
            groups.append([process])
    return groups


def _agree(one: Table, other: Table) -> bool:
    """Tell whether two processes saw the same rounds, as different ranks (contract C3)."""
    _, i, j = np.intersect1d(one["round"], other["round"], assume_unique=True, return_indices=True)
    a, b = one[i], other[j]
    same = (a["step"] == b["step"]) & (a["method"] == b["method"]) & (a["rank"] != b["rank"])
    for name in "workers", "exchanges", "distance", "push":
        same &= np.isclose(a[name], b[name], rtol=1e-3, atol=0, equal_nan=True)
    return bool(same.sum() >= 0.9 * len(same))  # a change of members may disturb a few


def _mixed(runs: list[list[_Process]]) -> ValueError:
    texts = [listed(sorted({process.file for process in run}), 3) for run in runs]
    return ValueError(
        f"the records are of {len(runs)} runs: {'; '.join(texts[-4:])}; give the files of one, and "
        "let each run and each optimizer write a file of its own"
    )


def _stitched(launches: list[list[_Process]], notes: list[str]) -> Run:
    parts: list[tuple[str, Table]] = []
    resumes = list[float]()
    repeated = 0
    for launch in launches:
        first = min((process.table[0] for process in launch), key=lambda record: record["round"])
        if parts:
            resumes.append(first["step"])
            repeated += max(0, max(table["round"][-1] for _, table in parts) + 1 - first["round"])
        parts = [(name, table[table["round"] < first["round"]]) for name, table in parts]
        parts = [part for part in parts if len(part[1])]
        parts += [(process.file, process.table) for process in launch]
    if resumes:
        where = listed([f"{step:,.0f}" for step in resumes])
        again = f", and repeat {counted(repeated, 'round')}; the later records count"
        notes.append(f"After a restart the records go on at step {where}{again * bool(repeated)}.")
    ranks = _by_rank(parts)
    rounds = _each_round_once([*ranks.values()])
    _pool_step_times(rounds, [*ranks.values()])
    # A job that resumes with another method names it in no record as new.
    before, after = rounds["method"][:-1], rounds[1:]
    is_unmarked = (before != "") & (after["method"] != before) & (after["new_method"] == "")
    after["new_method"][is_unmarked] = after["method"][is_unmarked]
    return Run(ranks, rounds, resumes, notes)


def _pool_step_times(rounds: Table, tables: list[Table]) -> None:
    """Give each round the extremes that any rank saw: gossip compares only neighbours."""
    for table in tables:
        at = np.searchsorted(rounds["round"], table["round"])
        fastest: Column = rounds["fastest_step"]
        fastest[at] = np.fmin(fastest[at], table["fastest_step"])
        is_slower = table["slowest_step"] > np.nan_to_num(rounds["slowest_step"][at])
        for name in "slowest_step", "slowest_rank":
            rounds[name][at[is_slower]] = table[name][is_slower]


def _by_rank(parts: list[tuple[str, Table]]) -> dict[str, Table]:
    """Group the records by their rank.

    Records of older releases have no rank, and take that of the newer records in their file.
    """
    rank_of = {name: table["rank"][0] for name, table in parts}
    labelled = defaultdict[str, list[Table]](list)
    for name, table in parts:
        ranks = np.nan_to_num(table["rank"], nan=rank_of[name])
        for rank in np.unique(ranks):
            label = name if math.isnan(rank) else f"rank {rank:.0f}"
            labelled[label].append(table[np.isclose(ranks, rank, rtol=0, equal_nan=True)])
    in_order = sorted(labelled, key=lambda label: (len(label), label))  # 2 comes before 10
    return {label: _each_round_once(labelled[label]) for label in in_order}


def _each_round_once(tables: list[Table]) -> Table:
    joined = tables[0]
    for table in tables[1:]:
        joined = np.concatenate([joined, table[~np.isin(table["round"], joined["round"])]])
    return joined[np.argsort(joined["round"])]
