"""Real jobs for tests: a worker module under a launcher, and what each of its ranks found out.

A worker is a module of tests/ whose ``main()`` calls ``report(rank, value)`` once a rank.
"""

import gc
import os
import pickle
import re
import tempfile
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common import launchers
from tests.support.differences import WARNING, without_differences

RARE_CYCLES = {"HOROVOD_CYCLE_TIME": "8"}
"""For jobs that seldom call Horovod: with its default of 1 ms, polling takes much of their time."""
_LEAKS = re.compile(
    r"(nanobind: | - leaked | - \.\.\. skipped ).*\n|See https://nanobind\S*?\.html"
)
"""What Triton prints at the exit of a rank that has frozen its objects; it would hide an error."""
_FOLDER = "CONSENSUS_OPT_REPORTS"


@dataclass(frozen=True)
class Job:
    """A job that ended: ``reports[rank]`` is what that rank reported, None where it did not."""

    status: int
    output: str
    seconds: float
    reports: list[Any]


class Checks(dict[str, Callable[..., Any]]):
    """What a worker can be asked for, by name."""

    def add(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """As a decorator."""
        self[function.__name__] = function
        return function


def launch(
    kind: str,
    n: int,
    target: str,
    args: Sequence[str] = (),
    timeout: float = 120.0,
    env: Mapping[str, str] | None = None,
) -> list[Any]:
    """Run a worker on n ranks and return the report of each; fail with all that was printed."""
    job = launch_loosely(kind, n, target, args, timeout, env)
    silent = [rank for rank, report in enumerate(job.reports) if report is None]
    assert job.status == 0, f"{kind} ended with status {job.status}:\n{job.output[-6000:]}"
    assert not silent, f"ranks {silent} reported nothing under {kind}:\n{job.output[-6000:]}"
    return job.reports


def launch_loosely(
    kind: str,
    n: int,
    target: str,
    args: Sequence[str] = (),
    timeout: float = 120.0,
    env: Mapping[str, str] | None = None,
) -> Job:
    """Like ``launch`` for jobs that are meant to fail; running out of time still raises.

    Args:
        kind: "torchrun", "mpirun", "horovodrun-gloo", "horovodrun-mpi" or "deepspeed".
        n: Number of ranks.
        target: A module such as "tests.engines.mpi.worker", or the path of a script.
        args: The worker's command line.
        timeout: Seconds after which all processes are killed.
        env: Further environment variables.
    """
    with tempfile.TemporaryDirectory() as folder:
        run = launchers.run(kind, n, target, args, timeout, {**(env or {}), _FOLDER: folder})
        reports = [_read(Path(folder, str(rank))) for rank in range(n)]
    unexpected = [line for line in run.output.splitlines() if WARNING in line]
    assert not unexpected, unexpected
    return Job(run.status, _LEAKS.sub("", run.output), run.seconds, reports)


def report(rank: int, value: Any) -> None:
    """Hand a value to the test that launched this process; anything that pickle takes."""
    place = Path(os.environ[_FOLDER], str(rank))
    draft = place.with_suffix(".draft")
    draft.write_bytes(pickle.dumps(value))
    draft.rename(place)


def attempt(function: Callable[[], Any]) -> tuple[bool, Any]:
    """Whether it returned, and what; the traceback where it raised."""
    gc.collect()  # the process groups of earlier optimizers have threads that poll
    try:
        return True, without_differences(function)
    except Exception:
        return False, traceback.format_exc()


def run_checks(rank: int, checks: dict[str, Callable[[int], Any]]) -> dict[str, tuple[bool, Any]]:
    """Attempt each check on this rank; a warning of the package fails it."""
    warnings.filterwarnings("error", module="consensus_opt")
    return {name: attempt(partial(check, rank)) for name, check in checks.items()}


def _read(place: Path) -> Any:
    return pickle.loads(place.read_bytes()) if place.exists() else None
