"""In the race, the trials choose the settings, and all contenders are charged alike."""

from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch

from benchmarks.common import store, tasks
from benchmarks.common.store import Run
from benchmarks.race import jobs, report, task, tuning
from benchmarks.race.courses import COURSES, Course, time_to_loss
from benchmarks.race.jobs import MODEL_BYTES, Job
from benchmarks.race.nodes import AUTO, DDP, SPARSELOCO, TORCHFT


def run_of(job: Job, loss: float | None, share: float = 1, **others: float) -> Run:
    return asdict(job) | {"loss": loss, "bytes": share * MODEL_BYTES * job.steps} | others


def trials_of(method: str) -> list[Job]:
    return [job for job in tuning.TRIALS if (job.method, job.nodes) == (method, 2)]


@pytest.fixture
def runs() -> list[Run]:
    """A loss that is higher by 0.1 costs 1.5 times the steps.

    The first trial of each rival has DDP's loss. The second has a higher one, with a tenth of the
    bytes. All others have diverged.
    """
    found = [run_of(tuning.ddp(2), 2.0), run_of(tuning.ddp(2, length=1.5), 1.9)]
    found.append(run_of(tuning.ddp(2, seed=0), 3.0))
    for first, second, *others in map(trials_of, (SPARSELOCO, TORCHFT)):
        found += [run_of(first, 2.0, 1 / 100), run_of(second, 2.1, 1 / 1000)]
        found += [run_of(job, None) for job in others]
    return found


def test_each_node_has_2048_tokens_and_no_character_is_a_target_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "characters", lambda held_out: torch.arange(20_000))
    targets = task.batches(seed=0, steps=4, nodes=2)[..., 1:]
    assert len(targets.unique()) == targets.numel() == 4 * 2 * 2048
    with pytest.raises(ValueError, match="640 sequences are needed, and the text has 624"):
        task.batches(seed=0, steps=5, nodes=2)


def test_the_link_follows_from_the_size_of_the_model() -> None:
    assert sum(weights.nbytes for weights in task.model().parameters()) == MODEL_BYTES


def test_auto_is_timed_by_the_command_of_the_readme(runs: list[Run], tmp_path: Path) -> None:
    job = Course(2, 30).job(AUTO, 0, runs)
    assert replace(job, method=DDP, link=0) == tuning.ddp(2, seed=0)
    for line in jobs.commands(job, tmp_path):
        assert line.startswith("consensus-opt run --method auto -- torchrun ")


@pytest.mark.parametrize(
    ("method", "link", "trial", "steps"),
    [
        (SPARSELOCO, 30, 0, 240),
        (SPARSELOCO, 100, 1, 360),
        (TORCHFT, 90, 0, 240),
        (TORCHFT, 110, 1, 360),
    ],
)
def test_a_slower_link_chooses_fewer_bytes_and_more_steps(
    runs: list[Run], method: str, link: int, trial: int, steps: int
) -> None:
    """At link 100, SparseLoCo's trials cost 2 and 1.5 * 1.1, and torchft's both cost 1.5."""
    expected = replace(trials_of(method)[trial], steps=steps, seed=0, link=link)
    assert Course(2, link).job(method, 0, runs) == expected


@pytest.mark.parametrize(("loss", "factor"), [(3.0, 1), (3.1, 1.5), (2.9, 1 / 1.5)])
def test_a_job_is_charged_for_the_steps_that_its_loss_lacks(
    runs: list[Run], loss: float, factor: float
) -> None:
    run = run_of(Course(2, 30).job(AUTO, 0, runs), loss, seconds=48, step_alone=0.1)
    assert time_to_loss(run, runs) == pytest.approx(2 * factor)


def test_the_stored_runs_are_the_whole_race_and_nothing_else(tmp_path: Path) -> None:
    runs = store.read(report.KEPT)
    timed = [course.runs_of(method, runs) for course in COURSES for method in course.methods(runs)]
    assert all(timed)
    baselines = {(run["nodes"], run["seed"]) for own in timed for run in own}
    untimed = [*tuning.TRIALS, *(tuning.ddp(*baseline) for baseline in baselines)]
    used = [job.run_in(runs) for job in untimed] + [*own for own in timed]
    assert sorted(map(str, used)) == sorted(map(str, runs))
    report.draw(tmp_path / "links.png", runs)
    assert (tmp_path / "links.png").exists()


def test_the_learning_rate_is_the_best_one_for_ddp_and_lies_between_worse_ones() -> None:
    runs = store.read(report.KEPT)
    tried = [job for job in trials_of(DDP) if job.steps == task.STEPS[2]]
    best = min(tried, key=lambda job: job.run_in(runs)["loss"])
    assert best.lr == tuning.LR
    assert best in tried[1:-1]
