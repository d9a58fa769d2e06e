"""Behind far links, the trials choose the settings, and all contenders are charged alike."""

from dataclasses import asdict, replace
from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.store import Run
from benchmarks.real_size import far_races, far_report, far_rivals, jobs, report, studies
from benchmarks.real_size.far_races import Course, FarRace
from benchmarks.real_size.jobs import FOUR_NODES, TASKS, Job
from benchmarks.real_size.rivals import FP32, TUNING_SEED, Contender

MODEL = 4 * TASKS["gpt"].parameters
SPARSELOCO, TORCHFT, POWERSGD = far_rivals.TRIALS["gpt"]
HERE = "this processor"


def trial(contender: Contender, loss: float, share: float = 1) -> Run:
    job = contender.job("gpt", TUNING_SEED)
    return asdict(job) | {"loss": loss, "sent": share * MODEL * job.steps}


def timed(job: Job, step: float, fixed: float, processor: str = HERE) -> Run:
    times = {"training": [step * job.iterations] * 4, "seconds": fixed + step * job.steps}
    return asdict(job) | times | {"sent": 2 * MODEL, "processor": processor}


def alone(*steps: float, processor: str = HERE) -> list[Run]:
    pairs = zip(Course("gpt", 100).jobs_alone, steps, strict=False)
    return [timed(job, step, 2, processor) for job, step in pairs]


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


def test_auto_is_timed_by_the_command_of_the_readme(runs: list[Run], tmp_path: Path) -> None:
    for link in 30, 1000:
        race = Course("gpt", link).race([*alone(0.1, 0.1), *runs], HERE)
        job = race.job(far_rivals.AUTO, seed=1)
        assert job.steps == FP32.job("gpt", 1).steps
        for line in jobs.commands(job, tmp_path, tmp_path):
            assert line.startswith("consensus-opt run --method auto -- torchrun ")
            assert " --baseline " in line


def test_a_slower_link_chooses_fewer_bytes_and_more_steps(runs: list[Run]) -> None:
    """At link 100, a blocking step costs 2 or 1.5 * 1.1, and one that overlaps costs 1 or 1.5."""
    chosen = {link: Course("gpt", link).contenders(runs)[1:3] for link in (30, 100, 300)}
    assert chosen[30] == [SPARSELOCO[0], TORCHFT[0]]
    assert chosen[100] == [SPARSELOCO[1].longer(1.5), TORCHFT[0]]
    assert chosen[300] == [SPARSELOCO[1].longer(1.5), TORCHFT[0]], "a quarter of its bytes count"
    assert TORCHFT[1].longer(1.5) in Course("gpt", 1000).contenders(runs)


def test_powersgd_is_charged_for_the_all_reduce_of_four_nodes(runs: list[Run]) -> None:
    assert Course("gpt", 45).best(runs, POWERSGD) == POWERSGD[0]
    assert Course(FOUR_NODES, 45).best(runs, POWERSGD) == POWERSGD[1]


def test_no_race_starts_before_the_trials_and_the_jobs_without_a_network(runs: list[Run]) -> None:
    assert Course("gpt", 100).race([*alone(0.1, 0.1), *runs], HERE)
    assert not Course("gpt", 100).race([*alone(0.1, 0.1), *runs[:-1]], HERE)
    assert not Course("gpt", 100).race([*alone(0.1), *runs], HERE)


def test_the_link_follows_from_the_mean_step_without_a_network(runs: list[Run]) -> None:
    race = Course("gpt", 100, round_trip=100).race([*alone(0.1, 0.3), *runs], HERE)
    (link,) = {(job.mbit, job.round_trip) for job in race.jobs() if job.mbit != jobs.FAST}
    assert link == pytest.approx((8 * MODEL / network.PAYLOAD / 0.2 / 1e8, 100), rel=1e-3)


def test_each_cell_is_timed_with_both_seeds_and_gets_its_loss_from_whole_jobs(
    runs: list[Run],
) -> None:
    race = Course("gpt", 100).race([*alone(0.1, 0.1), *runs], HERE)
    behind_link = [job for job in race.jobs() if job.mbit != jobs.FAST]
    assert [job.seed for job in behind_link] == [0] * 5 + [1] * 5
    assert [job.steps for job in behind_link[:5]] == [480, 160, 160, 12, 12]
    losses = [race.loss_job(each, seed=0) for each in race.contenders]
    assert [job.steps for job in losses] == [480, 720, 480, 720, 480]
    ours, *rivals = losses
    assert ours == behind_link[0]
    assert {job.mbit for job in rivals} == {jobs.FAST}
    assert not studies.run_of(ours, [asdict(replace(ours, mbit=5))])
    assert not studies.run_of(FP32.job("gpt", 0), [asdict(ours)]), "it had the prefix"


def test_the_timed_epochs_of_a_rival_have_whole_rounds() -> None:
    runs = store.read(report.KEPT)
    for course in (each for each in far_races.COURSES if each.is_headline):
        race = FarRace(course, course.contenders(runs), alone(0.1, 0.1))
        for rival in race.contenders[1:3]:
            job = race.job(rival, seed=0)
            settings = jobs.settings(job)
            assert 3 * job.iterations % (settings["period"] // settings.get("fragments", 1)) == 0


def test_the_stored_runs_have_each_race_whole() -> None:
    runs = store.read(report.KEPT)
    for course in far_races.COURSES:
        found = far_report.results(runs, course)
        assert [each.contender for each in found] == course.contenders(runs) != []


def test_a_time_is_relative_to_the_job_without_a_network_on_its_processor(runs: list[Run]) -> None:
    course = Course("gpt", 30)
    runs += alone(0.1, 0.1) + alone(0.4, 0.4, processor="slow")
    ours, *rivals = course.contenders(runs)
    for processor, step, without in (HERE, 0.3, [ours]), ("slow", 0.8, rivals):
        for job in course.race(runs, processor).jobs(without):
            runs.append(timed(job, step, 2, processor) | {"loss": 2.0})
    steps = [each.steps[0] for each in far_report.results(runs, course)]
    assert steps == pytest.approx([2, 3, 3, 3, 3])


def test_the_tables_charge_whole_jobs_and_the_steps_that_a_higher_loss_costs(
    runs: list[Run], tmp_path: Path
) -> None:
    course = Course("gpt", 30)
    runs += alone(0.1, 0.1)
    assert not far_report.times(runs, course)
    race = course.race(runs, HERE)
    for job in race.jobs():
        if not studies.run_of(job, runs):
            step = (0.1, 0.2)[job.seed]
            runs.append(timed(job, step, fixed=28) | {"loss": (2.05, 2.15)[job.seed]})
    heading, _, *rows, fp16 = far_report.times(runs, course).splitlines()
    assert heading.startswith("| GPT, link 30 |")
    for contender, row in zip(race.contenders[:-1], rows, strict=True):
        share = "1/960" if contender.method == jobs.TORCHFT else "1/240"
        ratios = f"{(28 + 1.5 * 48) / 50:.2f}, {(28 + 1.5 * 96) / 50:.2f}"
        figures = f"480 | +0.050, +0.150 | {share} | 1.00, 2.00 | {ratios}"
        assert row == f"| {contender.title} | {figures} |"
    assert fp16 == "| fp16 | 480 | +0.000, +0.000 | 1/2 | 1.00, 2.00 | 1.52, 2.48 |"
    assert f"| {far_rivals.AUTO.title} | 2.3 |\n" in far_report.headline(runs)
    assert "| SparseLoCo | 2.3 |\n" in far_report.headline(runs)
    assert "| DDP's fp16 hook | **1.7** |" in far_report.headline(runs)
    far_report.draw(tmp_path / "links.png", runs)
    assert (tmp_path / "links.png").exists()
