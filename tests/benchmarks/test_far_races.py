"""Behind far links, the trials choose the settings, and all contenders are charged alike."""

from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.common.store import Run
from benchmarks.real_size import far_races, far_report, far_rivals, jobs, studies
from benchmarks.real_size.far_races import Course
from benchmarks.real_size.jobs import FOUR_NODES, TASKS
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import FP32, TUNING_SEED, Contender
from consensus_opt.integrations.from_json import method_from_json

MODEL = 4 * TASKS["gpt"].parameters
SPARSELOCO, TORCHFT, POWERSGD = far_rivals.TRIALS["gpt"]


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


def test_our_contenders_have_the_same_settings_behind_every_link(runs: list[Run]) -> None:
    for link in 30, 300:
        (race,) = Course("gpt", link).races([pace("any", 0.1), *runs]).values()
        method = method_from_json(jobs.settings(race.job(far_rivals.LOW_RANK)))
        assert method.control.follows_link
        assert not method.exact_mean


def test_a_slower_link_chooses_fewer_bytes_and_more_steps(runs: list[Run]) -> None:
    """At link 100, a blocking step costs 2 or 1.5 * 1.1, and one that overlaps costs 1 or 1.5."""
    chosen = {link: Course("gpt", link).contenders(runs)[2:4] for link in (30, 100, 300)}
    assert chosen[30] == (SPARSELOCO[0], TORCHFT[0])
    assert chosen[100] == (SPARSELOCO[1].longer(1.5), TORCHFT[0])
    assert chosen[300] == (SPARSELOCO[1].longer(1.5), TORCHFT[0]), "a quarter of its bytes count"
    assert TORCHFT[1].longer(1.5) in Course("gpt", 1000).contenders(runs)


def test_powersgd_is_charged_for_the_all_reduce_of_four_nodes(runs: list[Run]) -> None:
    assert Course("gpt", 45).best(runs, POWERSGD) == POWERSGD[0]
    assert Course(FOUR_NODES, 45).best(runs, POWERSGD) == POWERSGD[1]


def test_no_race_starts_before_all_trials_have_run(runs: list[Run]) -> None:
    assert Course("gpt", 100).races([pace("any", 0.1), *runs])
    assert not Course("gpt", 100).races([pace("any", 0.1), *runs[:-1]])


def test_each_processor_gets_the_bandwidth_at_which_it_faces_the_link(runs: list[Run]) -> None:
    steps = {"fast": 0.05, "slow": 0.2}
    runs += [pace(*each) for each in steps.items()]
    races = Course("gpt", 100, round_trip=100).races(runs)
    for processor, step in steps.items():
        race = races[processor]
        (link,) = {(job.mbit, job.round_trip) for job in map(race.job, chain(*race.heats))}
        assert link == pytest.approx((8 * MODEL / network.PAYLOAD / step / 1e8, 100), rel=1e-3)


def test_only_our_methods_need_the_link_for_a_loss(runs: list[Run]) -> None:
    (race,) = Course("gpt", 100).races([pace("any", 0.1), *runs]).values()
    ours = [job for job in race.loss_jobs() if job.mbit != jobs.FAST]
    assert ours == [
        replace(race.job(each), seed=seed) for seed in far_races.SEEDS for each in far_rivals.OURS
    ]
    assert not studies.run_of(ours[0], [asdict(replace(ours[0], mbit=5))])
    assert not studies.run_of(FP32.job("gpt", 0), [asdict(ours[0])]), "it had the prefix"


def test_the_tables_charge_whole_jobs_and_the_steps_that_a_higher_loss_costs(
    runs: list[Run], tmp_path: Path
) -> None:
    course = Course("gpt", 30)
    runs.append(pace("any", 0.1))
    assert not far_report.times(runs, course)
    race = course.races(runs)["any"]
    for contender in ALONE, *race.contenders:
        job = race.job(contender)
        step, fixed = (0.1, 2) if contender == ALONE else (0.15, 28)
        found = {"training": [step * job.iterations] * 4, "seconds": fixed + step * job.steps}
        found |= {"loss": 2.05, "sent": 2 * MODEL, "race": race.title, "processor": "any"}
        runs.append(asdict(job) | found)
    for job in race.loss_jobs():
        if not studies.run_of(job, runs):
            runs.append(asdict(job) | {"loss": (2.05, 2.15)[job.seed], "sent": 2 * MODEL})
    heading, _, *rows, fp16 = far_report.times(runs, course).splitlines()
    assert heading.startswith("| GPT, link 30 (measured: 30) |")
    for contender, row in zip(race.contenders[:-1], rows, strict=True):
        share = "1/960" if contender.method == jobs.TORCHFT else "1/240"
        figures = f"480 | +0.050, +0.150 | {share} | 1.50 | 2.00 | **{(28 + 1.5 * 72) / 50:.2f}**"
        assert row == f"| {contender.title} | {figures} |"
    assert fp16 == "| fp16 | 480 | +0.000, +0.000 | 1/2 | 1.50 | 2.00 | **2.00** |"
    assert "| `auto` | 2.3 |\n" in far_report.headline(runs)
    assert "| SparseLoCo | 2.3 |\n" in far_report.headline(runs)
    assert "| DDP's fp16 hook | **1.7** |" in far_report.headline(runs)
    far_report.draw(tmp_path / "links.png", runs)
    assert (tmp_path / "links.png").exists()
