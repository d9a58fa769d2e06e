"""Times `auto()` in a job, and then, in the same job, each method that it was allowed to choose.

The speed of real cores drifts by more than the differences that matter. So there a twin of the
training finds the fastest method, and then takes short turns with `auto()`.
"""

import logging
from dataclasses import replace
from statistics import fmean
from typing import Any, Protocol

from benchmarks import network
from benchmarks.common.ranks import run_ranks
from benchmarks.common.store import Run
from benchmarks.ladder.jobs import PHASE, STARTS, Job
from benchmarks.ladder.real import OPEN, RealTraining
from benchmarks.ladder.simulated import SimulatedTraining
from benchmarks.ladder.tables import FAR
from consensus_opt import RoundRecord, auto, quantized_gradients
from consensus_opt.autotune.ladder import EXACT, FP32_BYTES, QUANTIZED_BYTES, Rung

_AUTO_STEPS = 96
"""These follow the start, and hold the first of the checks that `auto()` makes later."""
_FLAPPING_STEPS = 10 * PHASE
_LONGEST_START = 200
_TRIAL, _WARM_UP, _TIMED = 4, 20, 24
"""The steps of a method: to see whether it can win, for its control to settle, and on the clock."""
_HOPELESS = 4
"""A method whose first steps take so many times those of `auto()` gets no more."""
_TURNS, _TURN, _SECONDS_OF_TURNS = 8, 8, 20
"""Each of two real trainings has at most so many turns of so many steps, and they end in time."""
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

    def time_start(self) -> tuple[int, float]:
        """Return the steps and the seconds until `auto()` has settled, or of a job that flaps."""
        training = self._training
        self._begin()
        begun = training.now()
        training.optimizer.set_method(auto())  # it probes the link, which the start has to pay for
        self._take(1)
        if self._job.fast_link:
            self._take(_FLAPPING_STEPS - 1)
        while not training.optimizer._choices.tuner.is_settled and self._steps < _LONGEST_START:
            self._take(1)
        return self._steps, training.slowest(training.now() - begun)

    def mean_step(self, steps: int) -> float:
        """Take so many steps, and return their mean on the slowest rank."""
        return self._training.slowest(self._take(steps)) / steps

    def take_turn(self) -> float:
        """Return the mean step of a turn. Its first meets the other's round, and is left out."""
        if tuner := self._training.optimizer._choices.tuner:
            tuner._members.stopwatch.running = None  # the other's turn is no step of this job
        self._take(1)
        return self.mean_step(_TURN)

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
            return self.mean_step(2 * PHASE)
        step = self.mean_step(_TRIAL)
        if step > _HOPELESS * step_of_auto:
            return step
        if rung.streams:
            step = self.mean_step(self._affordable(_WARM_UP, step))
        return self.mean_step(self._affordable(_TIMED, step))

    def time_rungs(self, rungs: list[Rung], step_of_auto: float) -> dict[str, float]:
        within_reach = [each for each in rungs if not self.is_out_of_reach(each, step_of_auto)]
        return {each.name: self.time_rung(each, step_of_auto) for each in within_reach}


def _in_turns(job: Job, race: _Race, training: RealTraining) -> Run:
    """Time `auto()` beside the fastest method, or the next one if it comes to rule that out."""
    members = training.optimizer._choices.tuner._members
    step = race.mean_step(_TRIAL)
    training.set_link(_NO_LINK)
    twin = _Race(job, training.twin())
    seconds = twin.time_rungs(members.rungs, step)
    running = list(seconds)[-1]
    for name in sorted(seconds, key=seconds.__getitem__):
        rival = next((each for each in members.rungs if each.name == name), None)
        if rival is None:
            continue
        if name != running:
            twin.time_rung(rival, step)
        running = name
        count = min(_TURNS, round(_SECONDS_OF_TURNS / _TURN / (step + seconds[name])))
        turns = [(race.take_turn(), twin.take_turn()) for _ in range(max(2, count))]
        if any(each.name == name for each in members.rungs):
            break
    own, others = map(fmean, zip(*turns, strict=True))
    return {"auto": own, "rungs": {running: others}, "screened": seconds, "turns": turns}


def _race(rank: int, job: Job, namespaces: list[str]) -> Run:
    logging.getLogger("consensus_opt").setLevel(logging.ERROR)
    training = RealTraining(job, rank, namespaces) if job.is_real else SimulatedTraining(job)
    race = _Race(job, training)
    steps, seconds = race.time_start()
    found: Run = {}
    if job.fast_link:
        found["auto"] = seconds / steps
    elif isinstance(training, RealTraining) and job not in STARTS:
        found = _in_turns(job, race, training)
    else:
        found["auto"] = race.mean_step(_AUTO_STEPS)
    if not job.fast_link:
        found |= {"start_steps": steps, "start": seconds - steps * found["auto"]}
    rungs = training.optimizer._choices.tuner._members.rungs
    running = replace(training.optimizer.method, auto=None)
    chosen = next(each for each in rungs if each.method == running)
    found["chosen"] = chosen.name
    found["decisions"] = [each.decision for each in training.records if each.decision]
    if "rungs" not in found:
        is_far_and_real = job.is_real and job in STARTS  # its other rungs would take minutes
        found["rungs"] = race.time_rungs([chosen] if is_far_and_real else rungs, found["auto"])
    return job._asdict() | {"computation": training.computation} | found


def run(job: Job) -> Run:
    """Run a job; a real one needs root, and idle cores."""
    if not job.is_real:
        return run_ranks(1, _race, job, [], timeout=_TIMEOUT)[0]
    with network.cluster(job.nodes, OPEN, job.round_trip) as namespaces:
        return run_ranks(job.nodes, _race, job, namespaces, timeout=_TIMEOUT)[0]
