"""The study of ResNet-50 and ViT-B runs its jobs, and reads them rightly."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path

import pytest

from benchmarks.common import store
from benchmarks.real_size import jobs, races, report, studies
from benchmarks.real_size.jobs import OVERFIT, TASKS, Job
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.examples.test_examples import needs_images

SQUEEZENET_BYTES = 4 * 727_626


@needs_images
@pytest.mark.usefixtures("as_root")
def test_a_job_between_two_nodes_gives_its_epochs_its_bytes_and_its_flatness(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = {"batch": 8, "epochs": 2, "train": 80, "val": 40, "test": 60}
    flags = "--model squeezenet1_1 --size 32 --lr 0.001"
    monkeypatch.setitem(TASKS, OVERFIT, replace(TASKS[OVERFIT], **small))
    monkeypatch.setitem(jobs.BASELINES, "PowerSGD", "--baseline --powersgd 1")
    monkeypatch.setattr(jobs, "ENVIRONMENT", {})  # with it, each process would import torch anew
    run = jobs.run(Job(OVERFIT, "torchrun", "PowerSGD", seed=1, flags=flags), tmp_path)
    assert len(run["val"]) == len(run["training"]) == 2
    assert 0 < run["ends"][0] <= run["ends"][1] <= run["seconds"]
    assert run["forward"] > 0
    assert 2 < run["loss"] < 3, "ten classes, and too short to learn"
    assert 2 < run["sent"] / SQUEEZENET_BYTES < 4, "of 20 steps, two are not compressed"
    assert 0 < run["valley"] < 100
    assert run["norm"] == pytest.approx(73, abs=5), "of SqueezeNet's initial weights"


def test_a_job_that_stopped_early_gets_its_further_steps_added() -> None:
    output = "100.5 other lines\n112.0 [0]<stdout>:epoch 1: loss 2, model 40.25% (loss 1.9), 9.0 s"
    output += " (forward passes 2.50 s of CPU), then 1.00 s to evaluate and save\n"
    found = jobs.read(output, clock=lambda moment: moment - 100)
    assert found == {
        "ends": [12.0],
        "val": [40.25],
        "val_loss": [1.9],
        "training": [9.0],
        "evaluation": [1.0],
        "forward": 2.5,
    }
    assert report.seconds(found | {"task": "vit", "seconds": 13}) == 13 + 3 * 9


def test_a_timed_run_counts_for_the_accuracy_only_if_it_is_whole() -> None:
    whole, stopped = (asdict(studies.timed("vit", "deepspeed", "fp32", link)) for link in (2, 10))
    found = (
        studies.run_of(Job("vit", "deepspeed", "fp32", seed), [whole, stopped]) for seed in (0, 1)
    )
    assert list(found) == [None, whole]
    assert not studies.run_of(studies.timed("vit", "deepspeed", "fp32", 2), [whole | {"mbit": 100}])


def test_the_table_of_low_rank_has_the_jobs_that_have_run() -> None:
    result = {"seconds": 390, "training": [80] * 4, "test": 89.5, "loss": 0.36, "sent": 4.2e8}
    run = asdict(next(studies.low_rank())) | result
    rows = report.low_rank([run]).splitlines()[2:]
    assert rows == ["| PowerSGD of rank 4 | 6.5 | 89.50 | 0.360 | 0.42 |"]


def test_times_are_compared_only_on_one_processor() -> None:
    *row, found = next(report.timed(store.read(report.KEPT)))
    runs, elsewhere = [*found.values()], {"processor": "A slower one", "seconds": 1e4}
    assert [*report.timed([found[jobs.NO_NETWORK] | elsewhere, *runs])] == [(*row, found)]
    assert [*report.timed([runs[0] | elsewhere, *runs[1:]])] == []


def test_a_row_that_another_processor_began_starts_anew_and_a_finished_one_does_not() -> None:
    def missing(runs: list[store.Run], processor: str) -> list[Job]:
        return [job for job in studies.clock() if studies.is_missing(job, runs, processor)]

    runs = [asdict(job) | {"processor": "first"} for job in studies.clock()]
    *_, (*_, last) = studies.timed_rows()
    assert missing(runs, "second") == []
    assert missing(runs[:-1], "first") == [last["controlled_streaming"]]
    assert set(missing(runs[:-1], "second")) == set(last.values())


def test_dppf_meets_the_best_weight_decay_which_lies_between_worse_ones() -> None:
    runs = store.read(report.KEPT)
    tried = [studies.run_of(job, runs) for job in studies.tuning() if job.task == OVERFIT]
    best = max(tried, key=lambda run: run["test"])
    assert best in tried[1:-1]
    assert studies.regularized("fp32", 0).flags == best["flags"]


def test_each_kept_run_belongs_to_a_job() -> None:
    runs = store.read(report.KEPT)
    used = [studies.run_of(job, runs) for part in studies.PARTS.values() for job in part()]
    used += [found[jobs.NO_NETWORK] for *_, found in report.timed(runs)]
    used += [run for race in races.RACES for run in race.runs_in(runs).values()]
    assert runs
    assert [run for run in runs if run not in used] == []
