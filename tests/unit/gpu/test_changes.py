"""Changes of the method on the simulated GPU."""

from itertools import pairwise

import pytest

from consensus_opt import controlled_streaming, quantized_gradients
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.script import Script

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
def test_no_change_between_these_methods_has_a_race(is_sharded: bool) -> None:
    assert len(set(pairwise(TOUR))) == len(METHODS) * (len(METHODS) - 1)
    ((logged, races),) = run_ranks(1, tours, is_sharded)
    assert logged == [{METHODS[name].name} for name in TOUR]
    assert not races
