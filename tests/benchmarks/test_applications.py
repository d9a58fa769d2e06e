"""The study of unedited applications: its stored runs, and how it reads a job's steps."""

import re
from concurrent.futures import Future
from pathlib import Path

import pytest

from benchmarks.applications import report
from benchmarks.applications.jobs import Job, Running
from benchmarks.applications.programs import APPLICATIONS
from benchmarks.common import store
from benchmarks.common.launchers import ROOT

RUNS = store.read(ROOT / "benchmarks" / "results" / "applications.json")
HOROVOD = APPLICATIONS[0]


def test_the_page_has_the_gains_of_the_stored_runs() -> None:
    times, _ = report.tables(RUNS)
    least, *_, most = sorted(map(float, re.findall(r"\*\*(.+)\*\*", times)))
    assert f"{least} to {most} times as fast" in (ROOT / "docs" / "results.md").read_text()
    assert report.seeds(RUNS).startswith("Over 6 seeds")


def test_the_stored_runs_train_and_resume_each_application_with_its_methods() -> None:
    for application in APPLICATIONS:
        resumed = [application.steps // 2] if application.can_resume else []
        for method in application.methods:
            runs = store.select(RUNS, application=application.name, method=method, edited=False)
            assert [run["steps"] for run in runs] == [application.steps, *resumed]


def test_a_drift_that_hits_both_jobs_adds_no_error_to_their_ratio() -> None:
    assert report.ratio([1.1, 2.2, 3.3], [1, 2, 3]) == "1.100 ± 0.000"
    assert report.ratio([1.8, 2.2], [2, 2]) == "1.000 ± 0.100"


def test_a_progress_bar_that_is_drawn_twice_counts_each_step_once(tmp_path: Path) -> None:
    job = Job(HOROVOD, tmp_path)
    job.folder.mkdir(parents=True)
    running = Running(job, [], "", Future())
    bars = [f"\rTrain Epoch #2: {50 * done}%|█| {done}/2 [00:01]" for done in range(3)]
    message = "mpirun: Forwarding signal 18 to job\n"
    for step, text in enumerate([bars[0], bars[0] + bars[1] + message, bars[1] + bars[2] + "\n"]):
        with (job.folder / "node0.log").open("ab") as log:
            log.write(text.encode())
        running.read()
        assert len(running.ends) == step


def test_a_script_without_a_place_for_our_lines_is_refused() -> None:
    with pytest.raises(ValueError, match="0 lines in the script of horovod"):
        HOROVOD.edit("print('another script')")
