"""The three measurements: the plain job, streaming with and without edits, and untimed jobs."""

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks import network
from benchmarks.applications.jobs import Job, advance, release, started
from benchmarks.common.launchers import LaunchError
from benchmarks.common.store import Run

NO_LIMIT = 1e10
_SLOW_STEPS = 2
"""The plain job takes its last steps behind the link. The first of them is not timed."""


def plain(job: Job, link: float) -> Iterator[Run]:
    """Train without a limit, and set the link by the median step. A timed job ends behind it."""
    steps = job.application.steps
    fast_steps = steps - _SLOW_STEPS
    with started(job, NO_LIMIT) as running:
        advance([running], fast_steps)
        unlimited = median(running.step_time(step, step + 1) for step in range(1, fast_steps))
        bandwidth = round(network.bandwidth_for(4 * job.application.parameters, link * unlimited))
        found = {"link": link, "bandwidth": bandwidth, "unlimited_step": round(unlimited, 4)}
        if job.application.turn:
            network.set_bandwidth(running.nodes, bandwidth)
            advance([running], steps)
            found["limited_step"] = running.step_time(fast_steps + 1, steps)
        release([running])
        yield running.result() | found


def in_turns(job: Job, bandwidth: float) -> Iterator[Run]:
    """Let a job and its edited twin take turns, so that a drift of the machine's speed hits both.

    The first turn is not timed, nor the first step of any turn, which includes the pause and any
    validation. Nor is the last step of the training, in which the prefix averages the workers.
    """
    steps, turn = job.application.steps, job.application.turn
    stops = [*range(turn, steps, turn), steps - 1]
    twin = replace(job, edited=True)
    with started(job, bandwidth) as unedited, started(twin, bandwidth) as edited:
        both = [unedited, edited]
        advance(both, stops[0])
        for stop in stops[1:]:
            for running in both:
                advance([running], stop)
        release(both)
        runs = [running.result() for running in both]
    for run, running in zip(runs, both, strict=True):
        turns = [running.step_time(begin + 1, end) for begin, end in pairwise(stops)]
        yield run | {"bandwidth": bandwidth, "turns": turns}


def untimed(jobs: Sequence[Job], bandwidth: float) -> Iterator[Run]:
    """Run jobs one after the other. Other jobs may share the cores with them."""
    for job in jobs:
        with started(job, bandwidth) as running:
            yield running.result() | {"bandwidth": bandwidth}


def attempt(measurement: Callable[..., Iterator[Run]], *arguments: Any) -> list[Run]:
    """Return the runs of a measurement up to a failure, which must not stop the other ones."""
    runs: list[Run] = []
    try:
        runs.extend(measurement(*arguments))
    except LaunchError as error:
        print(f"FAILED: {error}", file=sys.stderr, flush=True)
    return runs
