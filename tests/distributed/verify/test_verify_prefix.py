"""The row of ``verify`` for local steps under the prefix finds each fault; one job tries them."""

import re
from dataclasses import replace
from typing import Any

import pytest

from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.prefix.hidden_optimizer import HiddenOptimizer
from consensus_opt.prefix.local_steps.common_model import CommonModel
from consensus_opt.verify import scripts, unedited
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU
from tests.support.harness import run_ranks

FAULTS: dict[str, tuple[Any, str, str]] = {
    "a pass trains the mean": (CommonModel, "_put_own", "^the worker's weights differ .* step 1 "),
    "the mean never moves": (CommonModel, "update", "^the evaluated model differs .* step 10"),
    "there is no final mean": (MeanModel, "_replace", "^the evaluated model differs .* step 14"),
    "the clock is not resumed": (HiddenOptimizer, "_load", "^after a resume, the worker's weights"),
}
"""A method of the package that does nothing, and what the row then has to say on rank 0."""


def with_each_fault(_: int) -> dict[str, str]:
    job = replace(VerifyJob(CPU, 60), world=TorchTransport())
    findings = {"none": unedited.check_local_steps(job, scripts.Script)}
    for name, (owner, method, _) in FAULTS.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, method, lambda *_: None)
            findings[name] = unedited.check_local_steps(job, scripts.Script)
    return findings


@pytest.fixture(scope="module")
def findings() -> list[dict[str, str]]:
    return run_ranks(2, with_each_fault, timeout=240)


def test_the_row_passes_without_a_fault(findings: list[dict[str, str]]) -> None:
    assert [each["none"] for each in findings] == ["", ""]


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_fails_the_row(findings: list[dict[str, str]], name: str) -> None:
    assert re.search(FAULTS[name][2], findings[0][name]), findings
