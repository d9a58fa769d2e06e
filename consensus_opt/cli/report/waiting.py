"""How long the ranks waited, and for what: a straggler, the script, or the exchanges.

These causes call for different changes. A straggler waits for no other rank, so all its waiting is
for the exchanges. Without the straggler's records, the time for the exchanges is estimated as
another rank's waiting minus the difference of the step times.
"""

import math
from collections.abc import Collection
from typing import Any

import numpy as np
from numpy.typing import NDArray

from consensus_opt.cli.report.files import Column, Table
from consensus_opt.cli.report.run import Run, steps_of
from consensus_opt.cli.report.words import Finding
from consensus_opt.cli.units import scaled
from consensus_opt.worker.log.stragglers import Stragglers
from consensus_opt.worker.log.summary import time_in_script
from consensus_opt.worker.log.wording import LINK_REMEDY, SCRIPT_REMEDY, percent

_MUCH = 0.1
"""The share of the time from which waiting calls for a change."""
_ENOUGH = 5
"""Fewer rounds call for no change."""
_LOGGING_RANK = "rank 0"
_AMONG_NEIGHBOURS = "gossip_sgd", "consensus_control"


def times(table: Table) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the seconds of waiting, and all seconds, of each record; 0 without a wall time."""
    is_known = table["seconds"] + table["idle_seconds"] > 0
    return np.where(is_known, table["idle_seconds"], 0), np.where(is_known, table["seconds"], 0)


def stragglers(run: Run) -> dict[int, str]:
    """Return the log's warning for each slow worker of a run whose workers keep their numbers."""
    found = Stragglers()
    texts = {}
    for record, steps in zip(run.rounds, steps_of(run.rounds), strict=True):
        worker, ranks = record["slowest_rank"], record["ranks_per_worker"]
        fastest, slowest = record["fastest_step"], record["slowest_step"]
        if worker >= 0 and (text := found.add(int(worker), ranks, fastest, slowest, steps)):
            texts[int(worker)] = text
    return texts


def findings(run: Run) -> list[Finding]:
    """Return the waiting of the ranks in the whole run, and their present straggler."""
    if run.is_simulated:
        return [Finding("Waiting", "Simulated workers do not wait for each other.")]
    latest = run.since_last_change()
    slow = stragglers(latest)
    timed = {label: table for label, table in run.ranks.items() if times(table)[1].any()}
    if not timed:
        waited = scaled(run.rounds["wait_seconds"].sum(), "s")
        text = f"Waiting took {waited}. Older records have no wall time, so its share is unknown."
        return [Finding("Waiting", text), _stragglers(latest, slow)]
    first = next(iter(timed.values()))
    sentences = _of_ranks(timed), _since_restart(run), time_in_script(_share_in_script(first))
    text = " ".join(filter(None, sentences))
    return [Finding("Waiting", text, _advice(run, first, slow)), _stragglers(latest, slow)]


def _of_ranks(tables: dict[str, Table]) -> str:
    """Describe the least and the most waiting of any rank, and that of rank 0.

    The share of rank 0 is the one that the log's summary shows.
    """
    shares = {label: _share(table) for label, table in tables.items()}
    least, *others = sorted(shares, key=shares.__getitem__)
    text = f"Waiting took {percent(shares[least])} of the time on {least}"
    text += f", and up to {percent(shares[others[-1]])} on {others[-1]}." if others else "."
    if _LOGGING_RANK in others[:-1]:
        text += f" On {_LOGGING_RANK}, which logs, it took {percent(shares[_LOGGING_RANK])}."
    return text


def _since_restart(run: Run) -> str:
    """Describe the waiting since the last restart, which is all that the latest log covers."""
    table = run.ranks.get(_LOGGING_RANK)
    if not run.resumes or table is None:
        return ""
    launch = table[table["started"] == table["started"][-1]]
    if not times(launch)[1].any():
        return ""
    return f"Since the last restart, it took {percent(_share(launch))} on {_LOGGING_RANK}."


def _advice(run: Run, first: Table, slow: Collection[int]) -> str:
    """Advise on the waiting that no straggler explains, unless the last change has ended it."""
    latest = run.since_last_change()
    share = _for_exchanges(latest, slow)
    if min(share, _for_exchanges(run, slow)) < _MUCH or len(run.rounds) < _ENOUGH:
        return ""
    if not _sees_all(latest):
        return (
            "Record and give the files of all ranks. Gossip compares only neighbours, so these "
            "files cannot tell a slow link from a straggler further away."
        )
    if _share_in_script(first) > _share(first) / 2:
        return SCRIPT_REMEDY
    remedy = ("" if run.is_auto else "auto() fits the method to the link, and ") + LINK_REMEDY
    if slow:
        return f"Waiting for exchanges takes {percent(share)} of the time; {remedy}."
    return f"The link holds the job up for {percent(_share(first))} of the time; {remedy}."


def _share(table: Table) -> float:
    idle, seconds = times(table)
    return min(1.0, float(idle.sum() / seconds.sum())) if seconds.any() else math.inf


def _share_in_script(table: Table) -> float:
    return min(1.0, float(np.nansum(table["script_seconds"]) / times(table)[1].sum()))


def _sees_all(run: Run) -> bool:
    """Tell whether the step times are those of all workers, and not only of some neighbours."""
    workers = run.rounds["workers"][-1]
    return run.method not in _AMONG_NEIGHBOURS or len(run.ranks) >= workers or workers <= 3


def is_of_any(table: Table, workers: Collection[int]) -> bool:
    """Tell whether ranks of these workers have written all records."""
    return bool(np.isin(_writers(table), list(workers)).all())


def _writers(table: Table) -> Column:
    return np.asarray(table["rank"] // table["ranks_per_worker"])


def _for_exchanges(run: Run, slow: Collection[int]) -> float:
    """Return the share of the time spent in waiting that uneven step times do not explain."""
    of_stragglers = [table for table in run.ranks.values() if is_of_any(table, slow)]
    shares = []
    for table in of_stragglers or run.ranks.values():
        idle, seconds = times(table)
        rounds = run.rounds[np.searchsorted(run.rounds["round"], table["round"])]
        behind = np.nan_to_num(steps_of(table) * (rounds["slowest_step"] - rounds["fastest_step"]))
        behind[(_writers(table) == rounds["slowest_rank"]) | (seconds == 0)] = 0
        rest = max(0.0, idle.sum() - behind.sum())
        shares.append(rest / seconds.sum() if seconds.any() else 0.0)
    return min(1.0, float(np.median(shares)))


def _stragglers(run: Run, slow: dict[int, str]) -> Finding:
    if not slow:
        among = "" if _sees_all(run) else " among the neighbours"
        return Finding("Straggler", f"These rounds show none{among}.")
    others = [_share(table) for table in run.ranks.values() if not is_of_any(table, slow)]
    is_harmless = bool(others) and max(others) < _MUCH  # as in rounds by time
    advice = "" if is_harmless else "Speed up or replace the slow machine; the others wait for it."
    return Finding("Straggler", " ".join(slow.values()), advice)
