"""How long the ranks waited, and for what: a straggler, or the exchanges themselves.

The two call for different changes. A straggler waits for nobody, so its waiting is that for the
exchanges; without its records, the difference of the step times is subtracted from another rank's.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from consensus_opt.cli.report.files import Table
from consensus_opt.cli.report.run import Run, steps_of
from consensus_opt.cli.report.words import Finding, percent
from consensus_opt.cli.units import scaled
from consensus_opt.rounds.monitoring.stragglers import NOISE, SLOW, name_worker
from consensus_opt.rounds.monitoring.wording import LINK_REMEDY

_MUCH = 0.1
"""The share of the time from which waiting calls for a change."""
_OFTEN, _ENOUGH, _MOSTLY = 0.2, 5, 0.7
"""Steps are uneven in this share of the rounds, at least so many; a straggler has most of them."""
_AMONG_NEIGHBOURS = "gossip_sgd", "consensus_control"


class Straggler(NamedTuple):
    """The worker that was most often the slowest, in the rounds with uneven step times.

    Attributes:
        worker: Its number.
        name: As the sentences call it.
        uneven: Those rounds.
        often: Their share of all rounds.
        mostly: The share of them in which this worker was the slowest.
    """

    worker: int
    name: str
    uneven: Table
    often: float
    mostly: float

    @property
    def is_single(self) -> bool:
        """Whether it is to blame alone."""
        return self.mostly >= _MOSTLY


def times(table: Table) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the seconds of waiting, and all seconds, of each record; 0 without a wall time."""
    is_known = table["seconds"] + table["idle_seconds"] > 0
    return np.where(is_known, table["idle_seconds"], 0), np.where(is_known, table["seconds"], 0)


def straggler(run: Run) -> Straggler | None:
    """Look for one since the number of workers last changed: that renumbers them."""
    timed = _timed(_recent(run.rounds, run))
    uneven = timed[timed["slowest_step"] > SLOW * timed["fastest_step"] + NOISE]
    if len(uneven) < max(_ENOUGH, _OFTEN * len(timed)):
        return None
    workers, counts = np.unique(uneven["slowest_rank"], return_counts=True)
    worker = int(workers[counts.argmax()])
    name = name_worker(worker, uneven["ranks_per_worker"][-1])
    return Straggler(worker, name, uneven, len(uneven) / len(timed), counts.max() / len(uneven))


def findings(run: Run) -> list[Finding]:
    """Return the waiting of the ranks, and their straggler."""
    if run.is_simulated:
        return [Finding("Waiting", "Simulated workers do not wait for each other.")]
    slow = straggler(run)
    shares = {label: _share(table) for label, table in run.ranks.items() if times(table)[1].any()}
    if not shares:
        each = {
            k: t["wait_seconds"].sum() / max(1, steps_of(t).sum()) for k, t in run.ranks.items()
        }
        text = _extremes(each, lambda seconds: scaled(seconds, "s"), "per step")
        unknown = "Older records have no wall time, so its share is unknown."
        return [Finding("Waiting", f"{text} {unknown}"), _stragglers(run, slow)]
    text = _extremes(shares, percent, "of the time")
    advice = ""
    if (share := _for_exchanges(run, slow)) >= _MUCH and len(run.rounds) >= _ENOUGH:
        remedy = "" if run.is_auto else "auto() fits the method to the link, and "
        advice = f"Waiting for exchanges takes {percent(share)} of the time; {remedy}{LINK_REMEDY}."
        if not _sees_all(run):
            advice = (
                "Record and give the files of all ranks. Gossip compares only neighbours, so these "
                "files cannot tell a slow link from a straggler further away."
            )
    return [Finding("Waiting", text, advice), _stragglers(run, slow)]


def _extremes(waits: dict[str, float], show: Callable[[float], str], unit: str) -> str:
    least, *others = sorted(waits, key=waits.__getitem__)
    if not others:
        return f"Waiting took {show(waits[least])} {unit} on {least}."
    most = others[-1]
    return (
        f"Waiting took from {show(waits[least])} {unit} on {least} "
        f"to {show(waits[most])} on {most}."
    )


def _share(table: Table) -> float:
    idle, seconds = times(table)
    return min(1.0, float(idle.sum() / seconds.sum())) if seconds.any() else math.inf


def _timed(rounds: Table) -> Table:
    known = rounds["fastest_step"] + rounds["slowest_step"] + rounds["slowest_rank"]
    timed: Table = rounds[np.isfinite(known)]
    return timed


def _recent(table: Table, run: Run) -> Table:
    """Return the records since the number of workers last changed."""
    recent: Table = table[table["round"] >= run.changes["round"].max(initial=0)]
    return recent


def _recent_ranks(run: Run) -> list[Table]:
    return [recent for table in run.ranks.values() if len(recent := _recent(table, run))]


def _sees_all(run: Run) -> bool:
    """Tell whether the step times are those of all workers, and not only of some neighbours."""
    workers = run.rounds["workers"][-1]
    return run.method not in _AMONG_NEIGHBOURS or len(run.ranks) >= workers or workers <= 3


def is_of(table: Table, worker: Any) -> NDArray[Any]:
    """Tell for each record whether a rank of this worker has written it."""
    return np.asarray(table["rank"] // table["ranks_per_worker"] == worker)


def _for_exchanges(run: Run, slow: Straggler | None) -> float:
    """Return the share of the time in waiting that uneven step times do not explain."""
    tables = _recent_ranks(run)
    shares = []
    own = [table for table in tables if slow and slow.is_single and is_of(table, slow.worker).all()]
    for table in own or tables:
        idle, seconds = times(table)
        behind = np.nan_to_num(steps_of(table) * (table["slowest_step"] - table["fastest_step"]))
        behind[is_of(table, table["slowest_rank"]) | (seconds == 0)] = 0
        rest = max(0.0, idle.sum() - behind.sum())
        shares.append(rest / seconds.sum() if seconds.any() else 0.0)
    return min(1.0, float(np.median(shares)))


def _stragglers(run: Run, slow: Straggler | None) -> Finding:
    if slow is None:
        timed = _timed(_recent(run.rounds, run))
        if len(timed) < _ENOUGH:
            return Finding("Straggler", "Too few rounds have compared the ranks' step times.")
        among = "" if _sees_all(run) else " among the neighbours"
        text = f"There is none{among}. {_step_times(timed, 'the slowest rank')}"
        if not run.method:
            text += " If rounds overlapped steps, older records leave out the gradients' time."
        return Finding("Straggler", text)
    if not slow.is_single:
        return Finding(
            "Straggler",
            f"No single rank is to blame. Step times were uneven in {percent(slow.often)} "
            f"of the rounds, and {slow.name} was the slowest in {percent(slow.mostly)} of these. "
            f"{_step_times(slow.uneven, 'the slowest rank')}",
        )
    own = slow.uneven[slow.uneven["slowest_rank"] == slow.worker]
    text = f"{slow.name.capitalize()} was late in {percent(slow.often * slow.mostly)} of the rounds"
    if len(run.changes):
        text += f" since step {run.changes['step'][-1]:,.0f}"
    others = [_share(table) for table in _recent_ranks(run) if not is_of(table, slow.worker).all()]
    advice = (
        f"Look at the node of {slow.name}: other jobs, clock rates, its data loader, the size of "
        "its batches. The others wait for it."
    )
    is_harmless = bool(others) and max(others) < _MUCH  # as in rounds by time
    text += f". {_step_times(own, slow.name)}"
    return Finding("Straggler", text, "" if is_harmless else advice)


def _step_times(table: Table, slowest: str) -> str:
    slow, fast = (scaled(np.median(table[name]), "s") for name in ("slowest_step", "fastest_step"))
    return f"A local step took {slow} on {slowest}, and {fast} on the fastest."
