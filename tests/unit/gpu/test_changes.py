"""Changes of the method on the simulated GPU: by hand, and by ``auto()``."""

from itertools import groupby, pairwise

import pytest

from benchmarks.simulated_gpu.script import Script
from consensus_opt import Method, auto, controlled_streaming, quantized_gradients
from tests.support.harness import run_ranks

SHAPES = [(256, 256), (256,)] * 2
METHODS = {
    "exact": quantized_gradients(32),
    "quantized": quantized_gradients(),
    "signs": controlled_streaming(max_exchanges=0),
    "low rank": controlled_streaming(compress="low_rank", max_bytes="link"),
}
TOUR = [list(METHODS)[int(each)] for each in "0102031213230"]
"""It goes from each of these methods to each other one."""


def tours(_: int, is_sharded: bool) -> tuple[list[set[str | None]], set[str]]:
    script = Script(METHODS[TOUR[0]], link=20, shapes=SHAPES, is_sharded=is_sharded)
    script.gpu.finds_races = True
    logged = []
    for name in TOUR:
        script.optimizer.set_method(METHODS[name])
        script.records.clear()
        script.train(3)
        logged.append({each.method for each in script.records})
    return logged, script.gpu.races


@pytest.mark.parametrize("is_sharded", [False, True])
def test_no_change_between_the_methods_of_auto_has_a_race(is_sharded: bool) -> None:
    assert len(set(pairwise(TOUR))) == len(METHODS) * (len(METHODS) - 1)
    ((logged, races),) = run_ranks(1, tours, is_sharded)
    assert logged == [{METHODS[name].name} for name in TOUR]
    assert not races


def _family(method: Method) -> str:
    return "identical workers" if method.keeps_workers_identical else "local steps"


def follows_the_data(_: int) -> tuple[list[str], set[str]]:
    script = Script(auto(), link=10, shapes=SHAPES)
    script.gpu.finds_races = True
    families = []
    for step in range(50):
        script.bias = 3.0 * (step >= 25)
        script.plain_step()
        families.append(_family(script.optimizer.method))
    return [family for family, _ in groupby(families)], script.gpu.races


def test_auto_leaves_identical_workers_behind_a_slow_link_and_returns_when_data_differ() -> None:
    ((families, races),) = run_ranks(1, follows_the_data)
    assert families == ["identical workers", "local steps", "identical workers"]
    assert not races
