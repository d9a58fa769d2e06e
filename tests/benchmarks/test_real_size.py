"""The study of ResNet-50 and ViT-B runs its jobs, and reads them rightly."""

from dataclasses import asdict, replace
from pathlib import Path

import pytest

from benchmarks.common import store
from benchmarks.real_size import far_races, jobs, races, report, rivals, studies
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


def test_the_line_of_an_epoch_gives_its_times_and_its_validation() -> None:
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


def test_a_timed_run_counts_for_the_loss_only_if_it_has_the_same_training() -> None:
    wanted = rivals.STREAMING.job("vit", 1)
    timed = replace(rivals.ESTIMATED.job("vit", 1), launcher="deepspeed", mbit=100)
    run = asdict(timed)
    assert studies.run_of(wanted, [run]) == run
    for change in {"length": 0.5}, {"seed": 0}, {"flags": rivals.NEVER_BLOCKING.flags}:
        assert not studies.run_of(wanted, [run | change])
    assert not studies.run_of(timed, [run | {"mbit": 500}])


def test_a_rivals_flags_become_the_keys_of_deepspeeds_block() -> None:
    job = rivals.diloco(8, delay=3, lr=0.7, momentum=0.5).job("vit", 0)
    outer = {"type": "SGD", "lr": 0.7, "momentum": 0.5, "nesterov": True}
    rounds = {"period": 8, "delay": 3, "compress": "int8"}
    assert jobs.settings(job) == {"method": "diloco", "outer": outer, **rounds}


def test_a_race_resumes_on_its_processor_and_starts_anew_on_another() -> None:
    heats = [(rivals.QUANTIZED,), (races.ALONE,)]
    race = races.Race("gpt", "torchrun", mbit=45, seed=0, heats=heats)
    where = {"race": race.title, "processor": "first"}
    first, second = (asdict(race.job(contender)) | where for (contender,) in heats)
    assert race.missing_heats([first], "first") == heats[1:]
    assert race.missing_heats([first], "other") == heats
    assert race.missing_heats([first, second], "other") == []
    assert not race.runs_in([first, second | {"processor": "other"}])


def test_dppf_meets_the_best_weight_decay_which_lies_between_worse_ones() -> None:
    runs = store.read(report.KEPT)
    tried = [studies.run_of(job, runs) for job in studies.tuning() if job.task == OVERFIT]
    best = max(tried, key=lambda run: run["test"])
    assert best in tried[1:-1]
    assert studies.regularized("fp32", 0).flags == best["flags"]


def test_each_kept_run_belongs_to_a_job() -> None:
    runs = store.read(report.KEPT)
    used = [studies.run_of(job, runs) for part in studies.PARTS.values() for job in part]
    used += [run for race in races.RACES for run in race.runs_in(runs).values()]
    for race in (race for course in far_races.COURSES for race in course.races(runs)):
        used += [*race.alone, *studies.runs_of(race.jobs(), runs)]
    assert runs
    assert [run for run in runs if run not in used] == []
