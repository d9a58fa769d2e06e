"""A rank of a Horovod job dies: an ordinary job ends, and an elastic one goes on."""

import json
import re
import sys
from pathlib import Path

import pytest

from benchmarks.common import launchers
from tests.engines.horovod.rank import GLOO, MPI, PATIENT
from tests.support.launchers import launch, launch_loosely

pytestmark = pytest.mark.horovod


@pytest.mark.parametrize(("kind", "how"), [(GLOO, "exit"), (MPI, "raise")])
def test_a_rank_that_ends_ends_the_job_and_others_name_it_as_far_as_they_get(
    kind: str, how: str
) -> None:
    job = launch_loosely(kind, 2, "tests.engines.horovod.worker", [how], 150, PATIENT)
    assert job.status != 0
    assert re.search(r"Process name: (\[\[\d+,1\],1\]|1)\s+Exit code:\s+1", job.output)
    assert job.reports[0] is None or job.reports[0][0] == (1,)  # the launcher may kill it first


# ---------------------------------------------------------------------------- elastic


def run_elastic(tmp_path: Path, module: str, argument: str) -> str:
    """Horovod's own driver, with two names of this machine as two machines."""
    script, hosts = tmp_path / "discover.sh", tmp_path / "hosts"
    script.write_text(f"#!/bin/sh\ncat {hosts}\n")
    script.chmod(0o755)
    hosts.write_text("localhost:1\n127.0.0.1:1\n")
    line = [str(Path(sys.executable).parent / "horovodrun"), "--gloo", "-np", "2"]
    line += ["--min-np", "1", "--max-np", "2", "--host-discovery-script", str(script)]
    line += [sys.executable, "-m", f"tests.engines.horovod.{module}", argument]
    run = launchers.execute([sys.executable, *line], 150)
    assert run.status == 0, run.output[-6000:]
    return run.output


@pytest.mark.parametrize("where", ["inside", "after"])
def test_elastic_goes_on_after_a_death_in_validation(tmp_path: Path, where: str) -> None:
    assert "1 worker ends at step 9" in run_elastic(tmp_path, "validation", where)


def test_an_elastic_job_resumes_without_a_warning() -> None:
    assert launch(GLOO, 2, "tests.engines.horovod.resume", [], 150, PATIENT) == [(2, 8, [])] * 2


def test_elastic_goes_on_after_a_death_and_takes_in_a_new_worker(tmp_path: Path) -> None:
    run_elastic(tmp_path, "elastic", str(tmp_path))
    logs = [[json.loads(n) for n in file.open()] for file in tmp_path.glob("*.jsonl")]
    (survivor,) = (log for log in logs if any(note["event"] == "error" for note in log))
    (new,) = (log for log in logs if log[0]["event"] == "begin" and log[0]["step"] == 8)
    (error,) = (note for note in survivor if note["event"] == "error")
    assert error["ranks"] == [1 - error["rank"]], "the dead rank is named"
    steps = [note for note in survivor if note["event"] == "step"]
    assert [note["clock"] for note in steps] == list(range(1, 13)), "the failed step is repeated"
    sizes = [note["transport"][1] for note in steps]
    assert sizes == [2] * 5 + [1] * 3 + [2] * 4
    joined = [note for note in new if note["event"] == "step"]
    assert [note["clock"] for note in joined] == [9, 10, 11, 12], "the new one takes the clock"
    ends = [log[-1] for log in (survivor, new)]
    assert [end["exchanges"] for end in ends] == [2, 2], "the topology's cycle began anew"
    assert ends[0]["parameters"] == ends[1]["parameters"]
