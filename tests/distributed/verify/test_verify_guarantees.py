"""The rows of ``verify`` for the prefix find each broken guarantee; one job tries all of them."""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch

from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.prefix.guarantees import script
from consensus_opt.prefix.guarantees.bad_steps import BadSteps
from consensus_opt.prefix.guarantees.buffers import BroadcastBuffers
from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.prefix.guarantees.statistics import Statistics
from consensus_opt.prefix.guarantees.writes import Weight
from consensus_opt.verify import common_model, prefix, scripts, unedited
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU
from tests.support.as_named import as_named
from tests.support.harness import run_ranks

LOOKS = partial(common_model.check, kind=scripts.Script)
TRAINS = partial(unedited.check, kind=scripts.Script, inner=unedited.OPTIMIZERS["SGD"])


class Fault(NamedTuple):
    """A function of the package, what takes its place, and what a row then has to say."""

    owner: Any
    name: str
    replacement: Callable[..., Any]
    check: Callable[[VerifyJob], str]
    finding: str


def nothing(*_: Any) -> list[Any]:
    return []


def restore_rounded(model: CommonModel, hide: Any = CommonModel.hide) -> None:
    for own in model._set_aside.values():
        own.copy_(own.half())
    hide(model)


def swap_in_zeros(weight: Weight, common: Any, show: Any = Weight.show) -> None:
    show(weight, torch.zeros_like(common))


def move_no_worker(signs: OneBit, x: Any, _: float, gate: Any, apply: Any = OneBit.apply) -> None:
    apply(signs, x, 0.0, gate)


FAULTS = {
    "each rank keeps its statistics": Fault(
        Statistics, "common_values", nothing, LOOKS, "different models: norm.running_mean"
    ),
    "an export gets the worker's own model": Fault(
        script.ScriptHooks, "show", nothing, LOOKS, "the saved layers.0.weight differs .* step 6"
    ),
    "the worker's own weights return rounded": Fault(
        CommonModel, "hide", restore_rounded, LOOKS, "changed the training of layer 0"
    ),
    "the common model never moves": Fault(
        Weight, "show", swap_in_zeros, LOOKS, "layer 0 is .* steps from the workers' mean"
    ),
    "rounds move no worker": Fault(
        OneBit, "apply", move_no_worker, TRAINS, "the rounds do not hold layer 0 together"
    ),
    "there is no mean model": Fault(
        MeanModel, "_replace", nothing, TRAINS, "the last step has not averaged the workers"
    ),
    "no step is skipped": Fault(
        BadSteps, "take_report", lambda _: 0, TRAINS, "mean of layer 0 differs .* after step 5"
    ),
    "statistics keep their NaN": Fault(
        Statistics, "repair", nothing, TRAINS, "a buffer differs .* after step 16"
    ),
    "buffers are not broadcast": Fault(
        BroadcastBuffers, "broadcast", nothing, TRAINS, "a buffer is 2 after step 15"
    ),
}


@as_named()  # as in the command, whose ranks have targets of their own
def with_each_fault(_: int) -> dict[str, str]:
    job = replace(VerifyJob(CPU, 60), world=TorchTransport())
    assert not prefix.check_command(job)
    findings = {}
    for name, fault in FAULTS.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fault.owner, fault.name, fault.replacement)
            findings[name] = fault.check(job)
    return findings


@pytest.fixture(scope="module")
def findings() -> list[dict[str, str]]:
    return run_ranks(2, with_each_fault, timeout=240)


@pytest.mark.parametrize("name", FAULTS)
def test_a_broken_guarantee_fails_its_row(findings: list[dict[str, str]], name: str) -> None:
    texts = [each[name] for each in findings]
    assert re.search(FAULTS[name].finding, " ".join(texts)), texts
