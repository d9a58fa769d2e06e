"""``auto()`` on the simulated GPU, whose clock is that of the simulation."""

import re
from collections.abc import Callable
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import pytest
import torch
from quantiphy import Quantity

from benchmarks.simulated_gpu.script import STEP, Script
from benchmarks.simulated_gpu.streams import Graph
from consensus_opt import Method, auto
from tests.support.harness import RankFailed, run_ranks

SHAPES = [(1024, 1024), (1024,)]
ADAPTERS = [(16, 32768), (32768, 16)]
MODEL_BYTES = 4 << 20


class Result(NamedTuple):
    """The time of each step, in units of its computation; the log, and the last method."""

    steps: list[float]
    decisions: list[str]
    method: Method
    bits: list[float | None]


def _train(_: int, step: Callable[[Script], None], steps: int, job: dict[str, Any]) -> Result:
    script = Script(auto(), **({"shapes": SHAPES} | job))
    seconds = script.train(steps, partial(step, script))
    steps_taken = [each / STEP for each in seconds]
    bits = [each.bits for each in script.records]
    return Result(steps_taken, script.decisions, script.optimizer.method, bits)


def train(steps: int, step: Callable[[Script], None] = Script.plain_step, **job: Any) -> Result:
    (result,) = run_ranks(1, _train, step, steps, job)
    return result


def _accumulate(has_no_sync: bool, script: Script) -> None:
    for number in range(8):
        script.passes(1 / 8, averages=number == 7 or not has_no_sync)
    script.optimizer.step()
    script.read_loss()


@pytest.mark.parametrize(("link", "has_no_sync"), [(4, True), (4, False), (0.55, False)])
def test_accumulation_is_in_the_measurement(link: float, has_no_sync: bool) -> None:
    result = train(36, partial(_accumulate, has_no_sync), link=link)
    assert fmean(result.steps[-4:]) <= 1.05


def _rarely_read_loss(script: Script) -> None:
    script.passes()
    script.optimizer.step()
    if script.optimizer.clock % 10 == 0:
        script.read_loss()


@pytest.mark.parametrize(
    "job",
    [{"link": 15, "kernels": 300}, {"link": 100, "kernels": 600}, {"link": 15, "is_sharded": True}],
    ids=str,
)
def test_it_times_the_gpu_and_counts_no_wait_as_computation(job: dict[str, Any]) -> None:
    result = train(24, _rarely_read_loss, **job)
    computed = re.findall(r"compute for (.*?s),", " ".join(result.decisions))
    assert computed
    assert list(map(Quantity, computed)) == pytest.approx([STEP] * len(computed), rel=0.05)


@pytest.mark.parametrize("nodes", [2, 4])
def test_behind_link_300_the_start_costs_at_most_60_steps(nodes: int) -> None:
    result = train(12, link=300, nodes=nodes)
    assert (result.bits[0], result.method.compress) == (2.25, "low_rank")
    assert result.steps[0] == pytest.approx(1 + 300 * 2.25 / 16 * (1 - 1 / nodes), rel=0.1)
    assert sum(result.steps) - 12 * result.steps[-1] <= 60


def test_a_job_that_has_to_keep_identical_workers_never_sends_2_bits() -> None:
    assert train(3, link=300, kind=torch.optim.RMSprop).bits == [4.25] * 3


def test_narrow_matrices_get_the_rule_for_signs() -> None:
    method = train(4, link=300, shapes=ADAPTERS).method
    assert (method.compress, method.steering.min_share) == ("1bit", 0.5)


def _with_free_memory(copies: float, script: Script) -> None:
    script.gpu.free_bytes = round(copies * MODEL_BYTES)
    script.plain_step()


def test_a_rung_is_taken_only_if_its_memory_fits() -> None:
    tight, medium = (train(5, partial(_with_free_memory, each), link=300) for each in (0.5, 1.5))
    assert tight.method.gradient_bits == 4
    assert "local steps need more memory than is free" in tight.decisions[0]
    assert medium.method.steering.follows_link
    assert medium.method.compress == "1bit"


def _replays(_: int, link: float, steps: int, passes: int) -> tuple[list[str], list[Any]]:
    script = Script(auto(), link, shapes=SHAPES)
    script.train(steps)
    for _ in range(passes):
        script.passes()
    graph = Graph(script.gpu)
    with graph.capture():
        script.passes()
    for _ in range(16):
        graph.replay()
        script.optimizer.step()
    return script.decisions, [each.bits for each in script.records]


def test_no_graph_captures_the_2_bits_of_the_start() -> None:
    with pytest.raises(RankFailed, match="train 11 steps before the capture"):
        run_ranks(1, _replays, 15, 3, 0)


@pytest.mark.parametrize("job", [(3, 3, 0), (15, 0, 11)], ids=["3 steps", "11 passes in 2 bits"])
def test_a_graph_that_has_captured_the_exchange_keeps_4_bits(job: tuple[int, int, int]) -> None:
    ((decisions, bits),) = run_ranks(1, _replays, *job)
    assert set(bits) == {4.25}
    assert decisions == [
        "auto() keeps its method, because a CUDA graph has captured the exchange of gradients."
    ]


def _falls_after_step_44(script: Script) -> None:
    if script.optimizer.clock == 44:
        script.set_link(100)
    script.plain_step()


def test_over_nccl_a_settled_job_leaves_a_link_that_falls_within_three_steps() -> None:
    result = train(52, _falls_after_step_44, link=0.3)
    assert not result.method.keeps_workers_identical
    assert sum(each > 5 for each in result.steps) <= 3
    assert all(re.search(r"steps of .* --method '", each) for each in result.decisions)
