"""Unedited scripts of Trainer, Accelerate and Lightning resume exactly under the prefix."""

from pathlib import Path
from typing import Any

import pytest
import torch

from tests.frameworks.oracle import ACCUMULATE, assert_go_on_from_the_mean, assert_resumed
from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, output_of
from tests.support.vit import HALF, STEPS

FRAMEWORKS = ["trainer", "accelerate", "lightning"]
METHODS = {"auto": "auto(link=3)", "dppf": "dppf(2, alpha=0.3, lam=0.01)"}


@pytest.fixture(scope="module", params=METHODS)
def job(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Return whether the workers differ, the job's folder, and what each rank has found."""
    folder = tmp_path_factory.mktemp("unedited")
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2
    options = f"--method={METHODS[request.param]}", f"--total-steps={STEPS}"
    output_of(*RUN, *options, *launcher, "-m", f"{__package__}.unedited", folder, request.param)
    ranks = [torch.load(folder / f"{rank}.pt") for rank in range(2)]
    return request.param == "dppf", folder, ranks


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_each_worker_goes_on_as_if_it_had_not_stopped(job: Any, name: str) -> None:
    differs, _, ranks = job
    first, second = (rank[name]["again"]["weights"][0] for rank in ranks)
    assert torch.equal(first, second) != differs
    for rank in ranks:
        assert_resumed(rank[name]["again"], rank[name]["whole"])


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_without_one_file_all_workers_resume_from_the_common_model(job: Any, name: str) -> None:
    differs, _, ranks = job
    own = torch.stack([rank[name]["whole"]["weights"][HALF * ACCUMULATE] for rank in ranks])
    for found in (rank[name] for rank in ranks):
        assert (found["saved"] - own.mean(0)).norm() <= 0.1 * (own[0] - own[1]).norm()
        assert torch.equal(found["without"]["weights"][0], found["saved"])
        assert not torch.equal(found["without"]["weights"][-1], found["whole"]["weights"][-1])
        assert found["warned"] == differs


def test_weights_that_the_user_has_replaced_win_over_the_workers_files(job: Any) -> None:
    for rank in job[2]:
        assert torch.equal(rank["edited"]["weights"][0], torch.ones(3, 5))


@pytest.mark.parametrize("job", ["auto"], indirect=True)
def test_auto_resumes_from_the_mean_of_local_steps_of_0_8_0(job: Any) -> None:
    assert_go_on_from_the_mean([rank["released"] for rank in job[2]])


def test_no_file_needs_the_package(job: Any) -> None:
    folder: Path = job[1]
    files = [each for each in folder.rglob("*") if each.is_file()]
    assert {"optimizer.pt", "optimizer.bin", "worker-0-of-2.pt"} <= {each.name for each in files}
    assert [each for each in files if b"consensus_opt" in each.read_bytes()] == []
