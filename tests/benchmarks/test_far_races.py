"""Behind far links, the trials choose the settings, and all contenders are charged alike."""

from __future__ import annotations

from dataclasses import asdict, replace
from itertools import chain

import pytest

from benchmarks import network
from benchmarks.common.store import Run
from benchmarks.real_size import far_races, far_report, far_rivals, jobs, rivals, studies
from benchmarks.real_size.far_races import Course
from benchmarks.real_size.jobs import FOUR_NODES, TASKS
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import FP32, TUNING_SEED, Contender
from consensus_opt.integrations.from_json import method_from_json

MODEL = 4 * TASKS["gpt"].parameters
SPARSELOCO, TORCHFT, POWERSGD, *_ = far_rivals.TRIALS["gpt"]


def trial(contender: Contender, loss: float, share: float = 1) -> Run:
    job = contender.job("gpt", TUNING_SEED)
    return asdict(job) | {"loss": loss, "sent": share * MODEL * job.steps}


def pace(processor: str, step: float) -> Run:
    job = Course("gpt", 100).pace
    return asdict(job) | {"processor": processor, "training": [step * job.iterations] * 4}


@pytest.fixture
def runs() -> list[Run]:
    """A loss that is higher by 0.1 costs 1.5 times the steps.

    The first trial of each contender has fp32's loss. The second has a higher one, with a tenth of
    the bytes. All others have diverged.
    """
    found = [trial(FP32, 2.0), trial(FP32.longer(1.5), 1.9)]
    found += [asdict(FP32.job("gpt", seed)) | {"loss": 2.0} for seed in far_races.SEEDS]
    for first, second, *others in far_rivals.TRIALS["gpt"]:
        found += [trial(first, 2.0, 1 / 100), trial(second, 2.1, 1 / 1000)]
        found += [trial(each, None) for each in others]
    return found


def test_all_contenders_of_a_task_have_as_many_different_trials() -> None:
    for contenders in far_rivals.TRIALS.values():
        assert len({len(set(tried)) for tried in contenders}) == 1
    assert not {job.seed for job in far_rivals.trials()} & set(far_races.SEEDS)


def test_the_package_accepts_the_settings_of_our_contenders() -> None:
    untuned = (each.job("gpt", 0) for each in far_rivals.UNTUNED)
    ours = [job for job in (*far_rivals.trials(), *untuned) if job.method.startswith("controlled")]
    methods = {job.flags: method_from_json(jobs.settings(job)) for job in ours}
    assert not methods[far_rivals.streaming().flags].exact_mean
    assert methods[far_rivals.streaming(tolerance=3).flags].control.tolerance == 3


def test_a_slower_link_chooses_fewer_bytes_and_more_steps(runs: list[Run]) -> None:
    """At link 100, a blocking step costs 2 or 1.5 * 1.1, and one that overlaps costs 1 or 1.5."""
    chosen = {link: Course("gpt", link).contenders(runs)[1:3] for link in (30, 100, 300)}
    assert chosen[30] == (SPARSELOCO[0], TORCHFT[0])
    assert chosen[100] == (SPARSELOCO[1].longer(1.5), TORCHFT[0])
    assert chosen[300] == (SPARSELOCO[1].longer(1.5), TORCHFT[0]), "a quarter of its bytes count"
    assert TORCHFT[1].longer(1.5) in Course("gpt", 1000).contenders(runs)


def test_powersgd_is_charged_for_the_all_reduce_of_four_nodes(runs: list[Run]) -> None:
    assert Course("gpt", 45).best(runs, POWERSGD) == POWERSGD[0]
    assert Course(FOUR_NODES, 45).best(runs, POWERSGD) == POWERSGD[1]


def test_no_race_starts_before_all_trials_have_run(runs: list[Run]) -> None:
    assert Course("gpt", 100).races([pace("any", 0.1), *runs], seed=0)
    assert not Course("gpt", 100).races([pace("any", 0.1), *runs[:-1]], seed=0)


def test_each_processor_gets_the_bandwidth_at_which_it_faces_the_link(runs: list[Run]) -> None:
    steps = {"fast": 0.05, "slow": 0.2}
    runs += [pace(*each) for each in steps.items()]
    races = Course("gpt", 100, round_trip=100).races(runs, seed=0)
    for processor, step in steps.items():
        race = races[processor]
        (link,) = {(job.mbit, job.round_trip) for job in map(race.job, chain(*race.heats))}
        assert link == pytest.approx((8 * MODEL / network.PAYLOAD / step / 1e8, 100), rel=1e-3)


def test_a_run_behind_a_far_link_gives_no_loss_to_other_tables() -> None:
    wanted = rivals.STREAMING.job("gpt", 0)
    run = asdict(replace(wanted, mbit=5))
    assert studies.run_of(wanted, [run])
    assert not studies.run_of(wanted, [run | {"link": 300}])


def test_the_table_charges_whole_jobs_and_the_steps_that_a_higher_loss_costs(
    runs: list[Run],
) -> None:
    course = Course("gpt", 30)
    runs.append(pace("any", 0.1))
    assert not far_report.times(runs, course)
    for seed, loss in zip(far_races.SEEDS, (2.05, 2.15), strict=True):
        race = course.races(runs, seed)["any"]
        for contender in chain(*race.heats):
            epoch, seconds = (12, 50) if contender == ALONE else (18, 100)
            found = {"training": [epoch] * 4, "seconds": seconds, "loss": loss, "sent": 2 * MODEL}
            where = {"race": race.title, "processor": "any", "link": 30}
            runs.append(asdict(race.job(contender)) | found | where)
    heading, _, *rows = far_report.times(runs, course).splitlines()
    assert heading.startswith("| GPT, link 30 (measured: 30) |")
    assert len(rows) == len(far_rivals.TRIALS["gpt"]) + len(far_rivals.UNTUNED)
    for contender, row in zip(course.contenders(runs)[1:], rows, strict=True):
        share = "1/960" if contender.method == jobs.TORCHFT else "1/240"
        figures = f"480 | +0.050, +0.150 | {share} | 1.50 | 2.00 | **{(28 + 1.5 * 72) / 50:.2f}**"
        assert row == f"| {contender.title} | {figures} |"
