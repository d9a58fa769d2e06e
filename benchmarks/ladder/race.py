"""Times `auto()` in a job, and then, in the same job, each method that it was allowed to choose."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any, Protocol

from benchmarks import network
from benchmarks.common.ranks import run_ranks
from benchmarks.common.store import Run
from benchmarks.ladder.jobs import PHASE, Job
from benchmarks.ladder.real import OPEN, RealTraining
from benchmarks.ladder.simulated import SimulatedTraining
from benchmarks.ladder.tables import FAR
from consensus_opt import RoundRecord, auto, quantized_gradients
from consensus_opt._auto.ladder import EXACT, FP32_BYTES, QUANTIZED_BYTES, Rung

_AUTO_STEPS = 96
"""These follow the start, and hold the first of the checks that `auto()` makes later."""
_FLAPPING_STEPS = 10 * PHASE
_LONGEST_START = 200
_TRIAL, _WARM_UP, _TIMED = 4, 20, 24
"""The steps of a method: to see whether it can win, for its control to settle, and on the clock."""
_HOPELESS = 4
"""A method whose first steps take so many times those of `auto()` gets no more."""
_NO_LINK = 1e-3
_TIMEOUT = 1800


class Training(Protocol):
    """What a race needs of a job; `RealTraining` explains it."""

    optimizer: Any
    records: list[RoundRecord]
    computation: float
    patience: float

    def step(self) -> None: ...
    def set_link(self, link: float) -> None: ...
    def now(self) -> float: ...
    def slowest(self, seconds: float) -> float: ...


class _Race:
    """All ranks take the same steps, so they agree on each time that decides something."""

    def __init__(self, job: Job, training: Training) -> None:
        self._job = job
        self._training = training
        self._link = 0.0
        self._steps = 0

    def _set_link(self, link: float) -> None:
        if link != self._link:
            self._training.set_link(link)
        self._link = link

    def _take(self, steps: int) -> float:
        """Take so many steps, and return their seconds on this rank."""
        begun = self._training.now()
        for _ in range(steps):
            self._set_link(self._job.link_at(self._steps))
            self._training.step()
            self._steps += 1
        return self._training.now() - begun

    def _begin(self) -> None:
        """Set the first link, and wait for that on all ranks."""
        self._steps = 0
        self._set_link(self._job.link_at(0))
        self._training.slowest(0.0)

    def _affordable(self, steps: int, step: float) -> int:
        return max(_TRIAL, round(min(steps, self._training.patience / step)))

    def time_auto(self) -> Run:
        """Return its mean step, and what its start has cost beyond such steps.

        Behind a link that flaps, the mean is that of the whole job.
        """
        training = self._training
        self._begin()
        begun = training.now()
        training.optimizer.set_method(auto())  # it probes the link, which the start has to pay for
        self._take(1)
        start = training.now() - begun
        if self._job.fast_link:
            seconds = start + self._take(_FLAPPING_STEPS - 1)
            return {"auto": training.slowest(seconds) / _FLAPPING_STEPS}
        while not training.optimizer._tuner.is_settled and self._steps < _LONGEST_START:
            start += self._take(1)
        start_steps = self._steps
        seconds = training.slowest(self._take(_TRIAL))
        further = self._affordable(_AUTO_STEPS - _TRIAL, seconds / _TRIAL)
        step = (seconds + training.slowest(self._take(further))) / (_TRIAL + further)
        return {"auto": step, "start_steps": start_steps, "start": start - start_steps * step}

    def is_out_of_reach(self, rung: Rung, step: float) -> bool:
        """Tell whether the bytes of identical workers alone take far longer than such a step."""
        job = self._job
        share = 1.0 if rung.name == EXACT else QUANTIZED_BYTES / FP32_BYTES
        link = (job.link + job.fast_link) / 2 if job.fast_link else job.link
        sending = share * link * self._training.computation * 2 * (job.nodes - 1) / job.nodes
        return not rung.streams and sending > FAR * step

    def time_rung(self, rung: Rung, step_of_auto: float) -> float:
        """Return the mean step of a method that begins with identical workers."""
        training = self._training
        self._set_link(_NO_LINK)
        training.optimizer.set_method(quantized_gradients(32))
        training.optimizer.set_method(rung.method)
        self._begin()
        if self._job.fast_link:
            self._take(PHASE)
            return training.slowest(self._take(2 * PHASE)) / (2 * PHASE)
        step = training.slowest(self._take(_TRIAL)) / _TRIAL
        if step > _HOPELESS * step_of_auto:
            return step
        if rung.streams:
            steps = self._affordable(_WARM_UP, step)
            step = training.slowest(self._take(steps)) / steps
        steps = self._affordable(_TIMED, step)
        return training.slowest(self._take(steps)) / steps


def _race(rank: int, job: Job, namespaces: list[str]) -> Run:
    logging.getLogger("consensus_opt").setLevel(logging.ERROR)
    training = RealTraining(job, rank, namespaces) if job.is_real else SimulatedTraining(job)
    race = _Race(job, training)
    found = race.time_auto()
    optimizer = training.optimizer
    rungs = optimizer._tuner.rungs
    running = replace(optimizer.method, auto=None)
    found["chosen"] = next(each.name for each in rungs if each.method == running)
    found["decisions"] = [each.decision for each in training.records if each.decision]
    within_reach = [each for each in rungs if not race.is_out_of_reach(each, found["auto"])]
    found["rungs"] = {each.name: race.time_rung(each, found["auto"]) for each in within_reach}
    return job._asdict() | {"computation": training.computation} | found


def run(job: Job) -> Run:
    """Run a job; a real one needs root, and idle cores."""
    if not job.is_real:
        return run_ranks(1, _race, job, [], timeout=_TIMEOUT)[0]
    with network.cluster(job.nodes, OPEN, job.round_trip) as namespaces:
        return run_ranks(job.nodes, _race, job, namespaces, timeout=_TIMEOUT)[0]
