"""One worker's files are enough to resume, with the same or another number of workers."""

from itertools import product
from pathlib import Path

import pytest
import torch

from tests.spot.lost_disks import METHODS, SAVED_STEP
from tests.support.launchers import launch

WORKER = "tests.spot.lost_disks"


@pytest.mark.parametrize(
    "engine", ["checkpoint", "fsdp", pytest.param("deepspeed", marks=pytest.mark.deepspeed)]
)
def test_a_job_resumes_from_the_disk_of_any_worker(engine: str, tmp_path: Path) -> None:
    two, three = (launch("torchrun", n, WORKER, [str(tmp_path), engine], 300) for n in (2, 3))
    for method, survivor, job in product(METHODS, range(2), (two, three)):
        saved = torch.tensor([each[method] for each in two])
        for rank, each in enumerate(job):
            resumed = each[method, survivor]
            if engine == "checkpoint" and job is three and survivor == 0:  # its disk has the mean
                assert torch.allclose(torch.tensor(resumed["loaded"]), saved.mean(0), atol=1e-6)
            else:
                assert resumed["loaded"] == saved[survivor].tolist()
            assert resumed["clock"] == SAVED_STEP
            assert resumed["end"] != resumed["loaded"]
            if job is two:
                assert len(resumed["lines"]) == (rank != survivor)
            if method == "quantized_gradients":
                assert resumed["end"] == job[0][method, survivor]["end"]
    assert "copy" in two[1]["empty disk"]
    assert two[0]["empty disk"] != "none"
    assert all("different saves" in each["two saves"] for each in two)
    for each in two:
        assert list(each["kills"].values()) == [{1}, {2}, {2}, {2}]
    if engine == "deepspeed":
        assert [each["resharded"]["loaded"] for each in two] == [two[1][METHODS[-1]]] * 2
