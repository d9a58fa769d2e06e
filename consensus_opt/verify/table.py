"""Runs the rows on all ranks, and prints each outcome as soon as the ranks have agreed on it."""

import faulthandler
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import NamedTuple, NoReturn

from consensus_opt.backends.failure_detection import brief
from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.verify.job import COMPILE_SECONDS, VerifyJob, versions
from consensus_opt.verify.meeting import time_limit
from consensus_opt.verify.ranks import name_hosts, ranks_with
from consensus_opt.verify.roll_call import on_sigterm

type Check = Callable[[VerifyJob], str]
"""A check returns what is wrong on this rank, or an empty string."""
_RAISED = "raised "
_GRACE = 3.0
"""Seconds that a rank waits before its report, so that the lowest rank that is left comes first."""
_AFTER_ERROR = 10.0
"""Seconds for which a rank that has raised waits for the others, which may be waiting for it."""
_NAMED_RANKS = re.compile(r"\branks? \[?(\d+(?:, \d+)*)")


class Row(NamedTuple):
    """A line of the table.

    Attributes:
        checks: Its trainings, by name.
        needs: Each of these prepares something, or returns the reason why the row cannot run.
        compiles: Whether its checks compile kernels on a GPU.
    """

    name: str
    checks: Mapping[str, Check]
    needs: Sequence[Check] = ()
    compiles: bool = False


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
    counts = {"passed": 0, "failed": 0, "not run": 0}
    for index, row in enumerate(rows):
        state, details = _Attempt(job, row, later=rows[index + 1 :]).run()
        counts[state] += 1
        show(_line(row, state, details))
    summary = ", ".join(f"{count} {state}" for state, count in counts.items())
    show(f"\n{summary}, in {time.monotonic() - begun:.0f} s.")
    return not counts["failed"]


def _line(row: Row, state: str, details: str) -> str:
    return f"{state:<8} {row.name:<43}  {details}"


def _first_fault(texts: list[str]) -> str:
    """Return one rank's fault. A ``PeerError`` comes last, since it follows from another error."""
    fault = min(filter(None, texts), key=lambda text: "PeerError" in text)
    return f"{fault} (seen on {ranks_with(fault, texts)})"


def _suspects(texts: list[str]) -> set[int]:
    """Return the ranks that the faults name, or else those that have found them."""
    faults = {rank: text for rank, text in enumerate(texts) if text}
    causes = {rank: text for rank, text in faults.items() if "PeerError" not in text} or faults
    lists = _NAMED_RANKS.findall(" ".join(causes.values()))
    named = {int(rank) for numbers in lists for rank in numbers.split(", ")}
    return named.intersection(range(len(texts))) or set(causes)


def _has_raised(texts: list[str]) -> bool:
    return any(text.startswith(_RAISED) for text in texts)


class _Attempt:
    """Runs one row on this rank, and ends the process if the ranks cannot agree on its outcome."""

    def __init__(self, job: VerifyJob, row: Row, later: Sequence[Row]) -> None:
        self._job = job
        self._row = row
        self._later = later
        self._ending = threading.Lock()

    def run(self) -> tuple[str, str]:
        """Return the state and its details; stop at a check that fails on any rank. Collective."""
        job = self._job
        row = self._row
        if job.rank == 0 and (job.world.size > 1 or not row.needs):
            # This names the row even if native code crashes, or keeps the GIL as MPI's start does.
            print(f"running  {row.name}", file=sys.stderr, flush=True)
        for need in row.needs:
            reasons = self._on_all_ranks("setup", need, job.timeout + COMPILE_SECONDS)
            if _has_raised(reasons):
                return self._failure("setup", reasons)
            if any(reasons):
                return "not run", reasons[0] if all(reasons) else _first_fault(reasons)

        compiles = row.compiles and job.device.type == "cuda"
        for name, check in row.checks.items():
            faults = self._on_all_ranks(name, check, job.timeout + COMPILE_SECONDS * compiles)
            if _has_raised(faults):
                job.connections.clear()  # they may be closed, or hold stray messages
            if any(faults):
                return self._failure(name, faults)
        return "passed", ", ".join(row.checks)

    def _failure(self, name: str, faults: list[str]) -> tuple[str, str]:
        hosts = name_hosts(self._job, _suspects(faults))
        return "failed", f"{name}: {_first_fault(faults)}. Look at {hosts}."

    def _on_all_ranks(self, name: str, check: Check, seconds: float) -> list[str]:
        """Return what a check has returned or raised on each rank; collective."""
        job = self._job
        hangs = f"it hangs, with no result after {seconds:g} s (--timeout)"
        job.roll_call.progress = 0
        with self._limit(name, seconds, hangs):
            try:
                own = check(job)
            except Exception as error:
                traceback.print_exc()
                own = f"{_RAISED}{type(error).__name__}: {brief(error)}"
            else:
                job.roll_call.progress = sys.maxsize
                return self._gather(name, own)
        job.roll_call.progress = sys.maxsize if "PeerError" in own else -1
        with self._limit(name, min(_AFTER_ERROR, seconds / 2), own):
            return self._gather(name, own)

    def _gather(self, name: str, own: str) -> list[str]:
        try:
            return gather_texts(self._job.control, own)
        except Exception as error:  # another rank has died, or has ended the job
            self._end_job(name, own or brief(error))

    @contextmanager
    def _limit(self, name: str, seconds: float, fault: str) -> Iterator[None]:
        """End the job if the block takes too long, or if the launcher ends it."""
        has_peers = self._job.world.size > 1
        watching = on_sigterm(partial(self._when_terminated, name)) if has_peers else nullcontext()
        with time_limit(seconds, partial(self._end_job, name, fault)), watching:
            yield

    def _when_terminated(self, name: str) -> NoReturn:
        """Name a rank that has died, for which the launcher now ends the others."""
        self._job.roll_call.call()
        if self._job.roll_call.absent:
            self._end_job(name, "the launcher has ended the job")
        self._ending.acquire()  # a report that has begun comes first
        os._exit(128 + signal.SIGTERM)

    def _end_job(self, name: str, fault: str) -> NoReturn:
        """Report the row as failed, with the stacks of this rank's threads, and exit."""
        self._ending.acquire()  # several threads may get here
        job = self._job
        job.roll_call.call()
        where = f"seen on rank {job.rank}, host {job.hosts[job.rank]}"
        details = f"{name}: {fault} ({where}). {self._name_suspects()}"
        report = _line(self._row, "failed", details)
        if later := "; ".join(row.name for row in self._later):
            report += f"\nnot run  because that ends the job: {later}"
        if set(range(job.rank)) - set(job.roll_call.absent):
            time.sleep(_GRACE)
        faulthandler.dump_traceback()
        print(report, flush=True)
        os._exit(1)

    def _name_suspects(self) -> str:
        job = self._job
        if absent := job.roll_call.absent:
            return f"Dead or stopped: {name_hosts(job, absent)}."
        if behind := job.roll_call.behind:
            return f"The others wait for {name_hosts(job, behind)}."
        return f"Look at {name_hosts(job, range(job.world.size))}."
