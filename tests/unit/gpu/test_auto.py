"""``auto()`` on the simulated GPU, whose clock is that of the simulation."""

import re
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import pytest
from quantiphy import Quantity

from consensus_opt import auto
from tests.support.given_link import methods_of
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.script import STEP, Script
from tests.support.simulated_gpu.streams import Graph

SHAPES = [(1024, 1024), (1024,)]


class Result(NamedTuple):
    """The time of each step, in units of its computation; the log, the methods and the races."""

    steps: list[float]
    decisions: list[str]
    methods: list[str]
    races: set[str]


def _train(_: int, step: Callable[[Script], None], steps: int, job: dict[str, Any]) -> Result:
    script = Script(auto(), **({"shapes": SHAPES} | job))
    seconds = script.train(steps, partial(step, script))
    steps_taken = [each / STEP for each in seconds]
    return Result(steps_taken, script.decisions, methods_of(script.records), script.gpu.races)


def train(steps: int, step: Callable[[Script], None] = Script.plain_step, **job: Any) -> Result:
    (result,) = run_ranks(1, _train, step, steps, job)
    return result


def figures(decision: str) -> tuple[float, float]:
    """Return the seconds of computation and the link that a line names."""
    seconds, link = re.search(r"compute for (.*?s), which is link ([\d.]+)\.", decision).groups()
    return Quantity(seconds), float(link)


def _accumulate(has_no_sync: bool, script: Script) -> None:
    for number in range(8):
        script.passes(1 / 8, averages=number == 7 or not has_no_sync)
    script.optimizer.step()
    script.read_loss()


@pytest.mark.parametrize("has_no_sync", [True, False])
def test_accumulation_is_in_the_measurement(has_no_sync: bool) -> None:
    """Without ``no_sync()``, each of eight passes sends all gradients."""
    first, *_ = train(10, partial(_accumulate, has_no_sync), link=2).decisions
    assert figures(first)[1] == pytest.approx(2 if has_no_sync else 16, rel=0.1)


def _rarely_read_loss(script: Script) -> None:
    script.passes()
    script.optimizer.step()
    if script.optimizer.clock % 10 == 0:
        script.read_loss()


@pytest.mark.parametrize(
    "job",
    [
        {"link": 15, "kernels": 300},
        {"link": 100, "kernels": 600},
        {"link": 3, "kernels": 300, "is_sharded": True},
    ],
    ids=str,
)
def test_it_times_the_gpu_and_counts_no_wait_as_computation(job: dict[str, Any]) -> None:
    first, *_ = train(16, _rarely_read_loss, **job).decisions
    seconds, link = figures(first)
    assert seconds == pytest.approx(STEP, rel=0.05)
    assert link == pytest.approx(job["link"], rel=0.1)


def _falls_after_step_24(script: Script) -> None:
    script.gpu.finds_races = True
    if script.optimizer.clock == 24:
        script.set_link(4)
    script.plain_step()


def test_over_nccl_a_settled_job_leaves_a_link_that_falls_after_five_steps() -> None:
    """Two raise the alarm, and it takes a step each to read, to send and to receive a time."""
    result = train(34, _falls_after_step_24, link=0.01)
    assert result.methods == ["auto", "exact", "4 bits"]
    assert sum(each > 4 for each in result.steps) == 5
    assert not result.races


def _captures_after_a_choice(_: int, first: float, then: float) -> tuple[list[str], list[Any]]:
    script = Script(auto(), first, shapes=SHAPES)
    script.train(10)
    script.set_link(then)
    while script.optimizer.workers.own.exchange._next is None:
        script.plain_step()
    script.records.clear()
    graph = Graph(script.gpu)
    with graph.capture():
        script.passes()
    for _ in range(16):
        graph.replay()
        script.optimizer.step()
    return script.decisions, [each.bits for each in script.records]


@pytest.mark.parametrize(("first", "then", "bits"), [(0.1, 4, 32), (0.1, 40, 32), (3, 100, 4.25)])
def test_a_graph_that_is_captured_right_after_a_choice_keeps_the_earlier_method(
    first: float, then: float, bits: float
) -> None:
    (((decision,), replayed),) = run_ranks(1, _captures_after_a_choice, first, then)
    assert set(replayed) == {bits}
    assert "cannot change what a CUDA graph has captured" in decision
