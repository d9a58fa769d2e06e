"""Under each engine, a script that evaluates between two rounds gets the workers' mean."""

from collections.abc import Callable
from functools import cache
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch

from tests.prefix.mean_jobs import ALL_READ, FEW_READ
from tests.support.launchers import launch

PERIOD = 3
LOCAL = f"local_sgd({PERIOD})"
JOBS = {
    "torch": [
        f"DDP:1:diloco({PERIOD})",
        *(f"{engine}:2:{LOCAL}" for engine in ("DDP", "FSDP2", "Trainer", "Lightning")),
    ],
    "horovod": [f"Horovod:2:{LOCAL}"],
    "deepspeed": [f"ZeRO 1:1:{LOCAL}", *(f"ZeRO {stage}:2:{LOCAL}" for stage in (2, 3))],
}
CASES = [
    pytest.param(job, case, marks=[] if job == "torch" else [getattr(pytest.mark, job)], id=case)
    for job, cases in JOBS.items()
    for case in cases
]


@pytest.fixture(scope="module")
def reports(request: pytest.FixtureRequest) -> Callable[[str], Any]:
    tests = [each for each in request.session.items if each.path == request.path]
    chosen = [each.callspec.params.get("case") for each in tests if hasattr(each, "callspec")]

    @cache
    def run(job: str) -> list[Any] | AssertionError:
        launcher = "horovodrun-gloo" if job == "horovod" else "torchrun"
        env = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "240", "TORCHDYNAMO_DISABLE": "1"}
        with TemporaryDirectory() as folder:
            arguments = [folder, *(each for each in JOBS[job] if each in chosen)]
            try:
                return launch(launcher, 4, "tests.prefix.mean_jobs", arguments, 400, env)
            except AssertionError as error:
                return error

    return run


@pytest.mark.parametrize(("job", "case"), CASES)
def test_all_ranks_or_a_few_evaluate_the_mean(reports: Any, job: str, case: str) -> None:
    """A framework gets the present mean, and any other script that of the latest round."""
    if isinstance(found := reports(job), AssertionError):
        raise found
    trained, evaluated = zip(*(each[case] for each in found), strict=True)
    is_framework = case.startswith(("Trainer", "Lightning"))
    for step in [8] if is_framework else [ALL_READ, FEW_READ]:
        assert not torch.equal(trained[0][step], trained[-1][step])
        of_mean = step if is_framework else step - step % PERIOD
        mean = torch.stack([each[of_mean] for each in trained]).mean(0)
        torch.testing.assert_close(evaluated[0][step], mean)
        readers = evaluated if step != FEW_READ else [each for each in evaluated if step in each]
        assert all(torch.equal(each[step], evaluated[0][step]) for each in readers)
