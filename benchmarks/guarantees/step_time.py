"""A healthy step under this tree's prefix, against one under the prefix of another commit.

Both jobs run on two nodes of one rank. They take short turns in alternating order, in which they
train on the same batches, so that a drift of the machine's speed hits both.
"""

import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks import network
from benchmarks.common.launchers import ROOT, LaunchError
from benchmarks.common.report import grouped, markdown
from benchmarks.common.store import Run
from benchmarks.guarantees import script

KEYS = ("against", "launch", "method", "task", "round_trip")
ROUND_TRIPS = (0.0, 0.1)
_NO_LIMIT = 1e10
_WARM_UP = 2
"""These turns are left out. They hold the first step, and the warm-up of the learning rate."""


def measure(
    other: Path, turns: int, against: str, launch: int, method: str, task: str, round_trip: float
) -> Run:
    """Return the milliseconds of a step in each turn, first of the other job and then of ours."""
    with ExitStack() as stack:
        nodes = stack.enter_context(network.cluster(2, _NO_LIMIT, round_trip))
        jobs = [
            stack.enter_context(_started(tree, nodes, number, method, task))
            for number, tree in enumerate((other, ROOT))
        ]
        found: list[list[Run]] = [[], []]
        for turn in range(launch, launch + _WARM_UP + turns):
            for side in turn % 2, 1 - turn % 2:
                found[side].append(jobs[side]())
    times = {
        name: [[round(1000 * turn[name], 2) for turn in side[_WARM_UP:]] for side in found]
        for name in ("seconds", "cpu")
    }
    key = dict(zip(KEYS, (against, launch, method, task, round_trip), strict=True))
    losses = [side[-1]["loss"] for side in found]
    return key | {"losses": losses, "ms": times["seconds"], "cpu_ms": times["cpu"]}


@contextmanager
def _started(
    tree: Path, nodes: Sequence[str], number: int, method: str, task: str
) -> Iterator[Callable[[], Run]]:
    """Start a job with the package of this tree, and yield the function that gives it a turn."""
    prefix = ["consensus-opt", "run", "--method", method, "--total-steps", str(script.STEPS), "--"]
    with ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile("a+"))
        ranks = []
        for rank, node in enumerate(nodes):
            process = subprocess.Popen(
                ["ip", "netns", "exec", node, *prefix, sys.executable, script.__file__, task],
                env=network.environment(rank, len(nodes), number) | {"PYTHONPATH": str(tree)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
            )
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)

        def take_turn() -> Run:
            for each in ranks:
                each.stdin.write(b"\n")
            lines = [each.stdout.readline() for each in ranks]
            if not all(lines):
                log.seek(0)
                raise LaunchError(f"the job with the package in {tree} has ended:\n{log.read()}")
            answers = list(map(json.loads, lines))
            assert Path(answers[0]["package"]).is_relative_to(tree), answers
            slowest = max(each["seconds"] for each in answers)
            return answers[0] | {"seconds": slowest, "cpu": fmean(each["cpu"] for each in answers)}

        yield take_turn


def table(runs: Sequence[Run]) -> str:
    """Return the times of a step, with all turns of all launches together."""
    timed = [run for run in runs if "ms" in run]
    groups = grouped(
        timed, lambda run: (run["against"], run["method"], run["task"], run["round_trip"])
    )
    rows = []
    for (against, method, task, round_trip), own in sorted(groups.items()):
        cells = [cell for name in ("ms", "cpu_ms") for cell in _cells([run[name] for run in own])]
        rows.append([against, f"`{method}`", task, f"{1000 * round_trip:.0f} ms", *cells])
    times = ("ms per step: then; now", "ratio", "CPU ms per step: then; now", "ratio")
    return markdown(["against", "method", "task", "round trip", *times], rows)


def _cells(launches: Sequence[Sequence[Sequence[float]]]) -> list[str]:
    """Return both medians, and the median ratio of paired turns with its 95 % interval."""
    theirs, ours = np.concatenate(launches, axis=1)
    half = min(0.5, 0.98 / math.sqrt(len(ours)))  # the count below the median is binomial
    low, ratio, high = np.quantile(ours / theirs, [0.5 - half, 0.5, 0.5 + half])
    medians = f"{np.median(theirs):.1f}; {np.median(ours):.1f}"
    return [medians, f"{ratio:.3f} ({low:.3f} to {high:.3f})"]
