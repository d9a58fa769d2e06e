"""What plain DDP or plain Horovod trains, we train: drawn scripts on two nodes of two ranks.

From the same weights, a node's gradients are the plain library's. Its ranks stay as close as they
do there, and nothing hangs. ``CONSENSUS_OPT_LONG=1`` draws many more scripts.
"""

from __future__ import annotations

from dataclasses import fields

import pytest
from torch import Tensor
from torch.testing import assert_close

from tests.differential.libraries import LIBRARIES, NODES
from tests.differential.scripts import EVENTS, Script, draw
from tests.differential.worker import Result
from tests.support.launchers import launch
from tests.support.thoroughness import LONG

SHORT = range(14)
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
    ranks = launch(launcher, 4, "tests.differential.worker", arguments, 540, patient)
    faults = []
    for seed in seeds:
        try:
            for node in NODES:
                assert_node_agrees(*(Result(*ranks[rank][seed]) for rank in node))
        except AssertionError as error:
            faults.append(f"{draw(seed, launcher).habits()}\n{error}")
    assert not faults, "\n\n".join(faults)


def assert_node_agrees(first: Result, second: Result) -> None:
    for rank in first, second:
        assert_close(rank.gradients, rank.plain_gradients, rtol=1e-4, atol=1e-5)
    assert_close(first.gradients, second.gradients, rtol=0, atol=0)
    assert first.weights.isfinite().all()
    plain = gap(first.plain_weights, second.plain_weights)
    rounding = 1e-6 if plain else 0.0
    assert gap(first.weights, second.weights) <= 1.1 * plain + rounding


def gap(first: Tensor, second: Tensor) -> float:
    return float((first - second).abs().max())


def test_the_short_run_draws_every_habit() -> None:
    scripts = [draw(seed, launcher) for seed in SHORT for launcher in LIBRARIES]
    assert {name for each in scripts for name in each.habits()} == {f.name for f in fields(Script)}
    assert {each.event for each in scripts} == set(EVENTS)
