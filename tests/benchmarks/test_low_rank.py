"""benchmarks.low_rank, in small."""

import math

from benchmarks.low_rank import runs as low_rank


def test_a_low_rank_row_trains_within_its_bytes() -> None:
    row = next(r for r in low_rank.ROWS if (r.task, r.message) == ("language-model", "low_rank"))
    run = low_rank.train(row, seed=0, steps=20)
    assert math.isfinite(run["loss"])
    assert 0 < run["bytes"] < 1 / 200
