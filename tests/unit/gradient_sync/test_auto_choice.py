"""What ``auto()`` chooses from given times, in a model of a job whose steps compute for 1 s."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import pytest

from consensus_opt import low_rank_gradients
from consensus_opt.gradient_sync.auto.candidates import (
    Candidate,
    Conditions,
    candidates,
    for_link,
)
from consensus_opt.gradient_sync.auto.choice import Chooser, Probed
from consensus_opt.gradient_sync.checker import PassTimes
from consensus_opt.gradient_sync.differences import Header, message
from consensus_opt.transports.link import Link

ALL = EXACT, QUANTIZED, LOW_RANK = candidates()
SHARES = {EXACT: 1, QUANTIZED: 1 / 7.5, LOW_RANK: 1 / 30}
SEEDS = range(20)


@dataclass
class Job:
    """Two workers behind a link, which is given for each pass in the manual's unit.

    Attributes:
        noise: The deviation of the logarithm of each time, and of each probe.
        work: What the products of low-rank gradients add to a step.
    """

    link: Callable[[int], float]
    latency: float = 0.0
    noise: float = 0.0
    seed: int = 0
    work: float = 0.15
    passes: int = 0
    changes: list[tuple[int, Candidate]] = field(default_factory=list)
    probes: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)

    def _noisy(self, value: float) -> float:
        return value * self._random.lognormvariate(0, self.noise)

    def _probe(self) -> Probed:
        self.probes.append(self.passes)
        link = Link(self._noisy(4 / self.link(self.passes)), self.latency)
        return Probed(Conditions(link, workers=2, values=1), 0.5 + 50 * self.latency)

    def times(self, candidate: Candidate) -> tuple[float, float]:
        """The backward pass hides bytes for 2/3 of a step, but never its last bucket."""
        sending = SHARES[candidate] * self.link(self.passes)
        busy = 1 + {EXACT: 0, QUANTIZED: 0.02, LOW_RANK: self.work}[candidate]
        return busy, max(sending - 2 / 3, sending / 12) + 2 * self.latency

    def train(self, passes: int) -> Job:
        chooser = Chooser(ALL, self._probe)
        agreed = PassTimes()
        while self.passes < passes:
            self.passes += 1
            sent_as = chooser.present if self.passes > 4 else QUANTIZED
            busy, waiting = map(self._noisy, self.times(sent_as))
            waiting += self.noise * self._random.expovariate(2)  # for a core that is busy
            if self.noise and self._random.random() < 0.01:  # a lost packet
                waiting += 10
            if chooser.after_pass(self.passes, agreed):
                self.changes.append((self.passes, chooser.present))
            agreed = PassTimes(self.passes, busy, waiting) if self.passes > 1 else agreed
        return self

    @property
    def choices(self) -> list[Candidate]:
        return [candidate for _, candidate in self.changes]

    @property
    def slowdown(self) -> float:
        """The time of a step with the last choice, divided by that with the fastest method."""
        return sum(self.times(self.choices[-1])) / min(sum(self.times(each)) for each in ALL)


@pytest.mark.parametrize(
    ("link", "expected"), [(0.01, EXACT), (0.3, EXACT), (1.5, QUANTIZED), (4, QUANTIZED)]
)
def test_a_steady_job_chooses_once_after_its_fourth_pass(link: float, expected: Candidate) -> None:
    assert Job(lambda _: link).train(3000).changes == [(4, expected)]


@pytest.mark.parametrize("link", [10, 40, 1000])
def test_a_slow_link_never_gets_more_bytes_than_low_rank_gradients(link: float) -> None:
    assert Job(lambda _: link).train(3000).changes == [(4, LOW_RANK)]


@pytest.mark.parametrize("link", [0.05, 0.5, 0.7, 1, 3, 6, 8, 30])
def test_on_busy_cores_a_constant_link_settles_once_and_near_the_fastest(link: float) -> None:
    for seed in SEEDS:
        job = Job(lambda _: link, noise=0.15, seed=seed).train(2000)
        assert len(job.changes) <= 4, seed
        assert job.changes[-1][0] <= 50, seed
        assert job.slowdown <= 1.2, seed
        assert len(job.probes) <= 12, seed


def test_low_rank_gradients_that_compute_too_long_are_tried_once() -> None:
    assert Job(lambda _: 10, work=2).train(3000).choices == [LOW_RANK, QUANTIZED]


@pytest.mark.parametrize(("before", "after"), [(0.05, 4), (0.05, 100), (3, 100)])
def test_a_link_that_falls_is_noticed_in_a_few_passes(before: float, after: float) -> None:
    for falls in range(5, 100):
        job = Job(lambda passes, falls=falls: before if passes < falls else after).train(200)
        (_, (noticed, chosen)) = job.changes
        assert chosen is (QUANTIZED if after == 4 else LOW_RANK), falls
        assert 0 <= noticed - falls <= 7, falls


def test_a_link_that_declines_slowly_is_followed() -> None:
    job = Job(lambda passes: 0.1 * 1.003**passes).train(2000)
    assert job.choices == ALL


def test_a_link_that_rises_is_found_by_a_regular_probe() -> None:
    job = Job(lambda passes: 100 if passes < 300 else 0.1).train(1000)
    assert job.choices == [LOW_RANK, EXACT]
    assert 300 < job.changes[-1][0] <= 600


@pytest.mark.parametrize(("link", "expected"), [(0.1, EXACT), (100, LOW_RANK)])
def test_a_long_round_trip_is_neither_taken_for_a_slow_link_nor_probed_often(
    link: float, expected: Candidate
) -> None:
    for seed in SEEDS:
        job = Job(lambda _: link, latency=2, noise=0.05, seed=seed).train(1000)
        assert job.choices == [expected], seed
        assert len(job.probes) <= 2, seed


def test_the_wait_for_a_straggler_is_no_wait_for_the_link() -> None:
    early, late = Header(9, False, False, 8, 1000, 2010), Header(9, False, False, 7, 3000, 10)
    merged = Header.of(np.stack([message([], early), message([], late)]))
    assert (merged.timed, merged.computing, merged.waiting) == (7, 3000, 10)


@pytest.mark.parametrize(
    ("link", "workers", "expected"),
    [
        (0.69, 2, EXACT),  # 1/3 + 0.69 is within 3 % of 1
        (0.71, 2, QUANTIZED),
        (0.69, 4, QUANTIZED),
        (6, 2, QUANTIZED),  # 1/3 + 6 / 7.53 is within 3 % of 1.1
        (6.1, 2, LOW_RANK),
        (4.1, 4, LOW_RANK),
    ],
)
def test_a_given_link_decides_by_arithmetic(link: float, workers: int, expected: Candidate) -> None:
    assert for_link(ALL, link, workers) is expected


def test_max_gap_scales_the_target_of_low_rank_gradients_and_0_leaves_them_out() -> None:
    for max_gap, tolerance in (0.03, 1), (0.12, 2), (1e-6, 0.25), (100, 4):
        assert candidates(max_gap)[-1].method == low_rank_gradients(tolerance=tolerance)
    assert for_link(candidates(0), 1000, workers=2) is QUANTIZED
