"""Waits for our messages that surface in the script's own calls, on the simulated GPU."""

from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import NamedTuple
from unittest import mock

import pytest
import torch

from consensus_opt import RoundRecord, controlled_streaming
from consensus_opt.methods.tuning import LINK_FILL
from consensus_opt.worker.log.job import JobDescription
from consensus_opt.worker.step_timer import Lap, Stopwatch
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.device import DEVICE
from tests.support.simulated_gpu.script import STEP, Script

LINK = 100
SHAPES = [(1024, 1024), (1024,)] * 2


def counts_tokens(script: Script) -> None:
    script.all_reduce()
    script.plain_step()


def synchronizes(script: Script) -> None:
    script.plain_step()
    torch.cuda.synchronize()


class Case(NamedTuple):
    """A script, and the share of a round for which it waits."""

    step: Callable[[Script], None]
    waits: float = 0.0
    is_sharded: bool = False
    nodes: int = 2


CASES = {
    "FSDP2": Case(Script.plain_step, is_sharded=True),
    "its own all-reduce": Case(counts_tokens),
    "its own all-reduce, behind the first of two phases": Case(counts_tokens, 0.5, nodes=4),
    "synchronize()": Case(synchronizes, 1.0),
}


def within_a_budget(_: int, name: str, compress: str) -> tuple[float, list[RoundRecord]]:
    case = CASES[name]
    method = controlled_streaming(compress=compress, share=1, max_bytes="link")
    script = Script(method, LINK, shapes=SHAPES, nodes=case.nodes, is_sharded=case.is_sharded)
    seconds = script.train(26, partial(case.step, script))
    return fmean(seconds[-4:]), script.records[-4:]


@pytest.mark.parametrize(
    ("name", "compress"), [*((name, "low_rank") for name in CASES), ("synchronize()", "1bit")]
)
def test_a_budget_does_not_feed_on_its_own_delay(name: str, compress: str) -> None:
    ((seconds, records),) = run_ranks(1, within_a_budget, name, compress)
    waited = CASES[name].waits * LINK_FILL * STEP
    assert seconds - STEP == pytest.approx(waited, abs=0.1 * STEP)
    for record in records:
        assert record.idle_seconds == pytest.approx(waited, abs=0.1 * STEP)
        on_the_link = record.share * LINK * STEP / 32 * (1 if CASES[name].nodes == 2 else 1.5)
        assert on_the_link == pytest.approx(LINK_FILL * STEP, rel=0.2)


def laps(_: int) -> tuple[list[Lap], int, set[str]]:
    """Expose the fifth step of a script whose own calls wait for the messages."""
    script = Script(controlled_streaming(share=1), LINK, nodes=4)
    script.gpu.finds_races = True
    stopwatch = Stopwatch()
    host_waits = 0
    for clock in range(1, 7):
        script.all_reduce()
        script.passes()
        script.optimizer.step()
        script.gpu.log.clear()
        stopwatch.stop(clock)
        stopwatch.start(clock, DEVICE)
        if clock == 4:
            script.optimizer._worker.expose()
        host_waits += script.gpu.log.total()
    torch.cuda.synchronize()
    return stopwatch.take(), host_waits, script.gpu.races


def test_an_exposed_step_shows_the_computation_without_stalling_the_host() -> None:
    ((found, host_waits, races),) = run_ranks(1, laps)
    assert [lap.clock for lap in found] == list(range(2, 7))
    *_, before, exposed, after = found
    assert exposed.computed == pytest.approx(STEP, rel=0.02)
    assert min(before.computed, after.computed) > 2 * STEP
    assert exposed.seconds >= before.seconds
    assert not host_waits
    assert not races


def held_above_the_target(_: int) -> None:
    script = Script(controlled_streaming(max_bytes="link"), LINK, shapes=SHAPES)
    script.need = 2.0
    told = pytest.warns(UserWarning, match=r"within the link's budget of \d+ bytes.*longer steps")
    as_rank_0 = mock.patch.object(JobDescription, "is_rank_0", True)  # the simulated one is another
    with as_rank_0, told:
        script.train(30)


def test_a_budget_that_holds_the_distance_above_its_target_is_named() -> None:
    run_ranks(1, held_above_the_target)
