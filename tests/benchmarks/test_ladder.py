"""The study that times ``auto()`` against the methods on its ladder."""

from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.ladder import jobs, race, tables
from benchmarks.ladder.__main__ import _missing, main
from benchmarks.ladder.jobs import Job
from benchmarks.simulated_gpu.script import STEP
from tests.benchmarks.marks import long

DRAWN = jobs.drawn(jobs.SEED)


def test_the_drawn_jobs_have_every_value_of_every_dimension() -> None:
    def seen(name: str) -> set[object]:
        return {getattr(job, name) for job in DRAWN}

    assert jobs.drawn(jobs.SEED) == DRAWN != jobs.drawn(jobs.SEED + 1)
    assert seen("model") == set(jobs.MODELS)
    assert seen("optimizer") == set(jobs.OPTIMIZERS)
    assert seen("engine") == {"DDP", "FSDP2", "ZeRO", "Horovod"}
    assert seen("collective") == {"", "all_reduce", "synchronize"}
    assert seen("nodes") == {2, 4}
    assert {job.no_sync for job in DRAWN if job.passes > 1} == {False, True}
    assert min(job.link for job in DRAWN) < 0.5
    assert max(job.link for job in DRAWN) > 300


def test_the_manual_has_the_summary_of_the_stored_runs() -> None:
    runs = store.read(ROOT / "benchmarks" / "results" / "ladder.json")
    results = (ROOT / "docs" / "results.md").read_text()
    assert not _missing(
        [job for job in (*DRAWN, *jobs.STARTS, *jobs.FLAPPING) if not job.is_real], runs
    )
    assert f"\n\n{tables.summary(DRAWN, runs)}\n\n" in results
    starts = [
        tables.start_steps(run) for run in store.select(runs, gpu="simulated") if "start" in run
    ]
    late = sum(each > tables.START_LIMIT for each in starts)
    assert f"in {late} simulated jobs, and {max(starts):.0f} in the worst" in results


def test_only_a_real_miss_is_run_again_and_only_once() -> None:
    def run(job: Job, seconds: float) -> store.Run:
        return job._asdict() | {"auto": seconds, "rungs": {"exact": 2.0, "4 bits": 1.0}}

    real, simulated = Job("a", "none", 3), Job("b", "simulated", 3)
    assert _missing([real, simulated], [run(real, 1.04)]) == [(simulated,)]
    runs = [run(real, 1.3), run(simulated, 1.3)]
    assert _missing([real, simulated], runs) == [(real,)]
    runs.append(run(real, 1.2))
    assert not _missing([real, simulated], runs)
    assert "| CPU processes | 0 of 1 | 1.20 |" in tables.summary([real, simulated], runs)


def test_a_simulated_job_is_stored_with_the_time_that_its_bytes_take(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (job,) = (each for each in DRAWN if each.name == "0.30")
    arguments = ["--json", str(tmp_path / "runs.json"), "--only", job.name]
    main(arguments)
    main(arguments)
    assert capsys.readouterr().out.count("done") == 1
    (run,) = store.read(tmp_path / "runs.json")
    assert list(run["rungs"]) == [run["chosen"]] == ["4 bits"]
    sending = job.link * STEP * 4.5 / 32
    assert STEP / 3 + sending < run["rungs"]["4 bits"] < STEP + sending


def test_an_unknown_job_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--only", "41"])
    assert "there is no job '41'; write some of" in capsys.readouterr().err


@long
@pytest.mark.parametrize("engine", ["DDP", "FSDP2", "ZeRO", "Horovod"])
def test_a_real_job_runs_the_methods_that_it_may_choose(engine: str) -> None:
    if reason := network.obstacle():
        pytest.skip(reason)
    run = race.run(Job("test", "none", 2, engine, model="LoRA", passes=2))
    assert {"4 bits", "streaming"} <= set(run["screened"])
    assert run["decisions"]
