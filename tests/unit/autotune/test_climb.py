"""The climb in invented jobs, whose steps and links are given as numbers."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise
from statistics import fmean

import pytest

from consensus_opt.autotune import ladder
from consensus_opt.autotune.climb import Climb, Phase, Seen
from consensus_opt.autotune.ladder import EXACT, OVERLAP, QUANTIZED, STREAMING, Job, Link, Rung
from consensus_opt.autotune.window import EXPOSED_STEPS, Timing, Window
from consensus_opt.rounds.step_timer import Lap

PARAMS = 100_000_000
PAIR = Job(PARAMS, 2)
LOW_RANK = "low rank"
PROBE = 0.5
"""The seconds of a probe. The passes of a step take one second."""
WORK = {EXACT: 0.0, QUANTIZED: 0.04, LOW_RANK: 0.1}
"""The seconds of a rung's own computation; other rungs take 0.05."""


@dataclass
class Invented:
    """A job as the tuner runs it. The ladder knows nothing of how its steps come about."""

    link_at: Callable[[int], float]
    job: Job = PAIR
    work: dict[str, float] = field(default_factory=WORK.copy)
    exchanges: int = 1
    hidden: float = 0.5
    noise: float = 0.0
    setup: float = 2.0
    is_frugal: bool = False
    pace: Callable[[int], float] = lambda _: 1.0
    climb: Climb = field(default_factory=Climb)

    def link(self, step: int) -> Link:
        return Link(4 * PARAMS / self.link_at(step))

    def lap(self, rung: Rung, step: int, is_exposed: bool = False) -> Lap:
        computed = self.pace(step) + self.work.get(rung.name, 0.05)
        messages = rung.sending(self.link(step)) * (1 if rung.streams else self.exchanges)
        waited = max(0.0, messages - (computed if rung.streams else self.hidden))
        if rung.name == STREAMING:  # a fifth of its steps block
            waited = 0.8 * waited + 0.2 * messages
        waited = messages if is_exposed else waited
        return Lap(step, 1, computed + waited, waited, is_exposed)

    def train(self, steps: int, first: int = 1) -> Invented:
        """Note the seconds and the rung of each step, and the steps with a survey."""
        rungs = ladder.rungs(self.job)
        rung, window, begun = rungs[first], Window(), 1
        rung = ladder.frugal(self.job) if self.is_frugal else rung
        draw = random.Random(0)
        self.seconds, self.names, self.surveys = [], [], []
        is_due = True
        for step in range(1, steps + 1):
            is_exposed = self.climb.phase is not Phase.WATCH and step - begun <= EXPOSED_STEPS
            lap = self.lap(rung, step, is_exposed)
            lap = lap._replace(seconds=lap.seconds + self.noise * draw.expovariate(1))
            window.add([lap] * (step > 1))
            self.seconds.append(lap.seconds)
            self.names.append(rung.name)
            if is_due and (chosen := self._survey(rungs, rung, step, window.timing())):
                if rung.streams and not chosen.streams:
                    self.seconds[-1] += 3 * self.link_at(step)
                rung, window, begun = chosen, Window(), step
            is_due = self.climb.calls_for_survey(step, window)
        return self

    def _survey(self, rungs: list[Rung], rung: Rung, step: int, timing: Timing | None) -> Rung:
        self.surveys.append(step)
        seen = Seen(step, timing, self.setup + sum(self.seconds), sent=self.exchanges * rung.size)
        if self.climb.needs_probe(rung, timing):
            self.climb.note_probe(step, self.link(step), PROBE)
            self.seconds[-1] += PROBE
        return self.climb.advance(rungs, rung, seen)

    def best(self, steps: range) -> float:
        """Return the mean step of the best single rung."""
        rungs = ladder.rungs(self.job)
        return min(fmean(self.lap(rung, step).seconds for step in steps) for rung in rungs)

    @property
    def path(self) -> list[str]:
        return [name for name, _ in groupby(self.names)]


def drawn(seed: int) -> Invented:
    draw = random.Random(seed)
    link = 0.3 * (500 / 0.3) ** draw.random()
    kind = draw.choice(["Adam", "SGD", "Muon"])
    job = Job(PARAMS, draw.choice([2, 4]), kind, has_matrices=draw.random() < 0.7)
    signs = draw.uniform(0, 0.2)
    work = dict.fromkeys((STREAMING, OVERLAP, "a budget"), signs)
    work |= {EXACT: 0.0, QUANTIZED: draw.uniform(0, 0.3), LOW_RANK: signs + draw.uniform(0, 1.4)}
    exchanges, hidden = draw.choice([(1, 0.6), (1, 0.08), (8, 0.9), (1, 0.0)])
    return Invented(lambda _: link, job, work, exchanges, hidden, noise=0.01)


@pytest.mark.parametrize("is_frugal", [False, True])
def test_whatever_makes_a_step_it_settles_within_a_twentieth_of_the_best_rung(
    is_frugal: bool,
) -> None:
    for seed in range(200):
        job = replace(drawn(seed), is_frugal=is_frugal).train(120)
        (settled,) = [rung for rung in ladder.rungs(job.job) if rung.name == job.names[-1]]
        assert job.lap(settled, 1).seconds <= 1.05 * job.best(range(1)), seed


@pytest.mark.parametrize(
    ("link", "path"),
    [
        (0.3, [QUANTIZED, EXACT]),
        (3, [QUANTIZED, STREAMING, QUANTIZED]),
        (10, [QUANTIZED, STREAMING, OVERLAP]),
        (100, [QUANTIZED, LOW_RANK]),
    ],
)
def test_hopeless_rungs_are_not_tried(link: float, path: list[str]) -> None:
    assert Invented(lambda _: link).train(1000).path == path


def test_it_goes_back_if_the_new_rung_is_slower() -> None:
    job = Invented(lambda _: 70, work=WORK | {LOW_RANK: 1.4}).train(300)
    assert (job.path[:2], job.path[-1]) == ([QUANTIZED, LOW_RANK], "a budget")
    job = Invented(lambda _: 0.55, exchanges=8, hidden=0.9).train(300)
    assert (job.path[:2], job.path[-1]) == ([QUANTIZED, EXACT], QUANTIZED)
    assert job.names.count(EXACT) <= 3


def test_a_rung_that_costs_accuracy_needs_a_lead() -> None:
    for lead, name in (1.01, QUANTIZED), (1.05, STREAMING):
        work = {QUANTIZED: 0.0, STREAMING: 1.133 / lead - 1.007, OVERLAP: 0.3, "a budget": 0.3}
        job = Invented(lambda _: 1, work=work | {LOW_RANK: 0.3}, hidden=0.0).train(200)
        assert job.names[-1] == name


@pytest.mark.parametrize(("link", "setup"), [(30, 2), (100, 2), (100, 50), (300, 2), (300, 10)])
def test_the_start_costs_at_most_60_steps(link: float, setup: float) -> None:
    job = Invented(lambda _: link, setup=setup).train(60)
    assert sum(job.seconds) - 60 * job.best(range(1)) <= 60


@pytest.mark.parametrize(("workers", "exchanges", "setup"), [(2, 1, 100), (2, 2, 0), (4, 1, 2)])
def test_in_two_bits_that_also_holds_for_more_bytes_or_a_long_setup(
    workers: int, exchanges: int, setup: float
) -> None:
    job = Invented(lambda _: 300, Job(PARAMS, workers), exchanges=exchanges, setup=setup)
    job = replace(job, is_frugal=True).train(60)
    assert PROBE + sum(job.seconds) - 60 * job.best(range(1)) <= 60


def test_after_a_long_setup_a_far_link_takes_a_second_step_of_gradients() -> None:
    assert Invented(lambda _: 300, setup=100).train(9).names.count(QUANTIZED) == 2


def test_the_start_waits_for_the_verdict_on_the_optimizer() -> None:
    rungs = ladder.rungs(Job(PARAMS, 2))
    climb = Climb()
    climb.note_probe(1, Link(4 * PARAMS / 300), PROBE)
    timing = Timing(43, 1, 42)
    assert climb.advance(rungs, rungs[1], Seen(1, None, 43, is_examining=True)) is None
    assert climb.advance(rungs, rungs[1], Seen(2, timing, is_examining=True)) is None
    assert climb.advance(rungs, rungs[1], Seen(3, timing)).streams


@pytest.mark.parametrize("falls_after", [9, 10, 20, 23, 24, 50, 87])
def test_a_link_that_slows_at_any_time_is_noticed_within_six_steps(falls_after: int) -> None:
    job = Invented(lambda step: 0.2 if step <= falls_after else 6).train(falls_after + 60)
    assert job.names[falls_after] == EXACT
    assert EXACT not in job.names[falls_after + 6 :]


@pytest.mark.parametrize("slow", [6, 30, 100])
@pytest.mark.parametrize("is_slow_first", [False, True])
def test_on_a_link_that_flaps_it_is_near_the_best_single_rung(
    slow: float, is_slow_first: bool
) -> None:
    job = Invented(lambda step: slow if step // 40 % 2 != is_slow_first else 0.3, noise=0.01)
    job.train(2000)
    assert fmean(job.seconds) <= 1.15 * job.best(range(80))
    assert fmean(job.seconds[400:]) <= 1.05 * job.best(range(80))


def test_after_a_slow_spell_it_returns_to_identical_workers() -> None:
    job = Invented(lambda step: 50 if 40 < step <= 100 else 0.3).train(4000)
    assert job.names[90] not in (EXACT, QUANTIZED)
    assert job.names[-1] == EXACT


def test_no_pause_grows_without_bound() -> None:
    job = Invented(lambda step: 50 if step // 700 % 2 else 0.3).train(30_000)
    assert max(later - earlier for earlier, later in pairwise(job.surveys)) <= 512


def test_noise_causes_few_changes() -> None:
    job = Invented(lambda _: 4, noise=0.1).train(4000)
    assert len(job.path) <= 10


def test_a_host_whose_speed_wanders_does_not_keep_a_job_moving_between_equal_rungs() -> None:
    lengths = []
    for seed in range(40):
        draw = random.Random(seed)
        paces = [draw.uniform(1, 1.12) for _ in range(10)]
        work = dict.fromkeys((QUANTIZED, STREAMING, OVERLAP, "a budget", LOW_RANK), 0.05)
        job = Invented(lambda _: 3, work=work, pace=lambda step, all=paces: all[step // 14])
        lengths.append(len(job.train(100).path))
    assert max(lengths) <= 3


def test_a_resumed_job_times_its_own_rung_first() -> None:
    job = Invented(lambda _: 20, climb=Climb(is_resumed=True)).train(100, first=3)
    assert job.names[:15] == [OVERLAP] * 15
    assert job.names[-1] == OVERLAP


def test_a_job_that_resumes_behind_a_far_link_leaves_its_rung_at_once() -> None:
    job = Invented(lambda _: 300, climb=Climb(is_resumed=True)).train(30, first=0)
    assert job.path == [EXACT, LOW_RANK]
    assert job.names.count(EXACT) <= 3


def test_a_window_ignores_an_evaluation_and_finds_waits_that_look_like_computation() -> None:
    window = Window()
    window.add([Lap(1, 1, 9.0, 3.0, is_exposed=True), Lap(2, 1, 4.0, 3.0, is_exposed=True)])
    window.add(Lap(step, 1, 60.0 if step == 7 else 3.5) for step in range(3, 15))
    assert window.timing() == Timing(seconds=3.5, computed=1.0, messages=3.0)
    assert not window.is_slower_than(3.5)


def test_slow_steps_call_for_a_look_only_once_they_have_lost_what_it_costs() -> None:
    window = Window()
    window.add(Lap(step, 1, 1.0) for step in range(8))
    window.add(Lap(step, 1, 2.0) for step in range(8, 12))
    assert window.is_slower_than(1.0, cost_of_looking=4.0)
    assert not window.is_slower_than(1.0, cost_of_looking=5.0)


@pytest.mark.parametrize("period", [2, 4, 8])
def test_the_wait_of_a_round_of_several_steps_is_no_outlier(period: int) -> None:
    window = Window(period)
    waits = (0.0 if step % period else 2.0 * period for step in range(1, 13))
    window.add(Lap(step, 1, 1.0 + wait, wait) for step, wait in enumerate(waits))
    assert window.timing() == Timing(seconds=3.0, computed=1.0, messages=2.0)
