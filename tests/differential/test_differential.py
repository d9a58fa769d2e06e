"""What plain DDP or plain Horovod trains, we train: drawn scripts on two nodes of two ranks.

From the same weights, a node's gradients are the plain library's. Its ranks stay as close as they
do there, and nothing hangs. Under quantized gradients that holds for the whole job, up to the
rounding. ``CONSENSUS_OPT_LONG=1`` draws many more scripts.
"""

from dataclasses import fields
from itertools import pairwise

import pytest
from torch import Tensor
from torch.testing import assert_close

from tests.differential.libraries import LIBRARIES, NODES
from tests.differential.scripts import EVENTS, Script, draw
from tests.differential.worker import Result
from tests.support.launchers import launch
from tests.support.thoroughness import LONG, time_limit

SHORT = range(15)
JOBS = [SHORT, *(range(first, first + 50) for first in range(100, 400, 50) if LONG)]
LAUNCHERS = [
    "torchrun",
    pytest.param("horovodrun-gloo", marks=pytest.mark.horovod),
    pytest.param("mpirun", marks=pytest.mark.mpi),
]


@pytest.mark.parametrize("seeds", JOBS, ids=str)
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_drawn_scripts_train_as_with_the_plain_library(launcher: str, seeds: range) -> None:
    arguments = [launcher, *map(str, seeds)]
    patient = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "120"}
    ranks = launch(launcher, 4, "tests.differential.worker", arguments, time_limit(780), patient)
    faults = []
    for seed in seeds:
        script = draw(seed, launcher)
        try:
            assert_agrees(script, [Result(*each[seed]) for each in ranks])
        except AssertionError as error:
            faults.append(f"{script.habits()}\n{error}")
    assert not faults, "\n\n".join(faults)


def assert_agrees(script: Script, ranks: list[Result]) -> None:
    for rank in ranks:
        assert rank.weights.isfinite().all()
        assert not rank.false_warnings
        assert_close(rank.centres, rank.plain_centres)
        if not script.is_quantized:
            assert_close(rank.gradients, rank.plain_gradients, rtol=1e-4, atol=1e-5)
            continue
        # A residual may bring back the rounding error of an earlier, larger gradient.
        largest = max(float(each.norm()) for each in rank.plain_gradients if each is not None)
        for ours, plain in zip(rank.gradients, rank.plain_gradients, strict=True):
            assert plain is None or (ours - plain).norm() <= 0.03 * largest
    for first, second in pairwise(range(4)) if script.is_quantized else NODES:
        assert_identical(ranks[first], ranks[second])


def assert_identical(first: Result, second: Result) -> None:
    """Their weights may differ only as far as the script has made them."""
    assert_close(first.gradients, second.gradients, rtol=0, atol=0)
    plain = gap(first.plain_weights, second.plain_weights)
    rounding = 1e-6 if plain else 0.0
    assert gap(first.weights, second.weights) <= 1.1 * plain + rounding


def gap(first: Tensor, second: Tensor) -> float:
    return float((first - second).abs().max())


def test_the_short_run_draws_every_habit() -> None:
    scripts = [draw(seed, launcher) for seed in SHORT for launcher in LIBRARIES]
    assert {name for each in scripts for name in each.habits()} == {f.name for f in fields(Script)}
    assert {each.event for each in scripts} == set(EVENTS)
    assert {each.reduction for each in scripts} == {"", "join", "predivide"}
    quantized = [each for each in scripts if each.is_quantized]
    assert any(each.static_graph and each.dtype == "bfloat16" for each in quantized)
    assert {each.wraps_first for each in quantized if each.has_centres} == {False, True}
