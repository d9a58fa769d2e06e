"""Runs the rows on all ranks, and prints each outcome as soon as the ranks have agreed on it."""

from __future__ import annotations

import faulthandler
import os
import socket
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, NoReturn, TypeAlias

from consensus_opt.backends.failure_detection import brief
from consensus_opt.cli._verify.job import COMPILE_SECONDS, VerifyJob, versions
from consensus_opt.transports.raise_on_all_ranks import gather_texts

Check: TypeAlias = Callable[[VerifyJob], str]
"""Returns what is wrong on this rank, or an empty string."""
_RAISED = "raised "
_GRACE = 3.0
"""Seconds for which the other ranks let rank 0 report first."""
_AFTER_ERROR = 10.0
"""Seconds for which a rank that has raised waits for the others, which may be waiting for it."""
_STDERR = 2


class Row(NamedTuple):
    """A line of the table.

    Attributes:
        name: What it covers.
        checks: Its trainings, by name.
        needs: Each of these prepares something, or returns the reason why the row cannot run.
        compiles: Whether its checks compile kernels on a GPU.
    """

    name: str
    checks: Mapping[str, Check]
    needs: Sequence[Check] = ()
    compiles: bool = False


class _Outcome(NamedTuple):
    state: str
    details: str


def run(job: VerifyJob, rows: Sequence[Row]) -> bool:
    """Print the versions and the table, and tell whether no row has failed; collective."""

    def show(text: str) -> None:
        if job.rank == 0:
            print(text, flush=True)

    begun = time.monotonic()
    texts = gather_texts(job.control, versions(job.device))
    for text in dict.fromkeys(texts):
        show(f"Versions on {ranks_with(text, texts)}: {text}")
    show(
        f"Workers: {job.workers}, ranks in each: {job.replica_size}, device: {job.device.type}, "
        f"backend: {job.world.backend}\n"
    )
    counts = Counter({"passed": 0, "failed": 0, "not run": 0})
    for index, row in enumerate(rows):
        outcome = _Attempt(job, row, later=rows[index + 1 :]).run()
        counts[outcome.state] += 1
        show(_line(row, outcome))
    summary = ", ".join(f"{count} {state}" for state, count in counts.items())
    show(f"\n{summary}, in {time.monotonic() - begun:.0f} s.")
    return not counts["failed"]


def ranks_with(text: str, texts: Sequence[str]) -> str:
    """Name the ranks that have sent this text."""
    ranks = [str(rank) for rank, each in enumerate(texts) if each == text]
    if len(ranks) == len(texts) > 1:
        return "all ranks"
    more = f" and {len(ranks) - 8} more" if len(ranks) > 8 else ""
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(ranks[:8])}{more}"


def _line(row: Row, outcome: _Outcome) -> str:
    return f"{outcome.state:<8} {row.name:<36} {outcome.details}"


def _first_fault(texts: list[str]) -> str:
    """Return one rank's fault. A ``PeerError`` comes last, since it follows from another error."""
    fault = min(filter(None, texts), key=lambda text: "PeerError" in text)
    return f"{fault} (seen on {ranks_with(fault, texts)})"


def _has_raised(texts: list[str]) -> bool:
    return any(text.startswith(_RAISED) for text in texts)


class _Attempt:
    """One row on this rank. If the ranks cannot agree on its outcome, it ends the process."""

    def __init__(self, job: VerifyJob, row: Row, later: Sequence[Row]) -> None:
        self._job = job
        self._row = row
        self._later = later
        self._ending = threading.Lock()

    def run(self) -> _Outcome:
        """Run the checks up to the first that fails on any rank; collective."""
        job = self._job
        row = self._row
        for need in row.needs:
            reasons = self._on_all_ranks("setup", need, job.timeout + COMPILE_SECONDS)
            if _has_raised(reasons):
                return _Outcome("failed", f"setup: {_first_fault(reasons)}")
            if any(reasons):
                return _Outcome("not run", reasons[0] if all(reasons) else _first_fault(reasons))

        if job.rank == 0:  # this names the row even if native code crashes, or keeps the GIL
            print(f"running  {row.name}", file=sys.stderr, flush=True)
        compiles = row.compiles and job.device.type == "cuda"
        for name, check in row.checks.items():
            faults = self._on_all_ranks(name, check, job.timeout + COMPILE_SECONDS * compiles)
            if _has_raised(faults):
                job.connections.clear()  # they may be closed, or hold stray messages
            if any(faults):
                return _Outcome("failed", f"{name}: {_first_fault(faults)}")
        return _Outcome("passed", ", ".join(row.checks))

    def _on_all_ranks(self, name: str, check: Check, seconds: float) -> list[str]:
        """Return what a check has returned or raised on each rank; collective."""
        job = self._job
        hangs = f"{name}: it hangs, with no result after {seconds:g} s (--timeout)"
        with self._limit(seconds + _GRACE * (job.rank > 0), hangs):
            try:
                own = check(job)
            except Exception as error:
                traceback.print_exc()
                own = f"{_RAISED}{type(error).__name__}: {brief(error)}"
            else:
                return self._gather(name, own)
        with self._limit(min(_AFTER_ERROR, seconds / 2), f"{name}: {own}"):
            return self._gather(name, own)

    def _gather(self, name: str, own: str) -> list[str]:
        try:
            return gather_texts(self._job.control, own)
        except Exception as error:  # another rank has died, or has ended the job
            time.sleep(_GRACE * (self._job.rank > 0))
            self._end_job(f"{name}: {own or brief(error)}")

    @contextmanager
    def _limit(self, seconds: float, fault: str) -> Iterator[None]:
        """End the job from another thread, because Python cannot interrupt a backend's wait."""
        timer = threading.Timer(seconds, self._end_job, [fault])
        timer.start()
        # The timer cannot run while a backend holds the GIL.
        faulthandler.dump_traceback_later(seconds + 3 * _GRACE, file=_STDERR, exit=True)
        try:
            yield
        finally:
            timer.cancel()
            faulthandler.cancel_dump_traceback_later()

    def _end_job(self, fault: str) -> NoReturn:
        """Report the row as failed, with the stacks of this rank's threads, and exit."""
        self._ending.acquire()  # the timer and the main thread may both get here
        where = f"seen on rank {self._job.rank}, host {socket.gethostname()}"
        lines = [_line(self._row, _Outcome("failed", f"{fault} ({where})"))]
        if self._later:
            names = "; ".join(row.name for row in self._later)
            lines.append(f"not run  because that ends the job: {names}")
        faulthandler.dump_traceback(_STDERR)
        print("\n".join(lines), flush=True)
        os._exit(1)
