"""benchmarks.low_rank, in small."""

import math

from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.low_rank import runs as low_rank
from benchmarks.real_size.jobs import TASKS
from consensus_opt.autotune import ladder


def test_a_low_rank_row_trains_within_its_bytes() -> None:
    row = next(r for r in low_rank.ROWS if (r.task, r.message) == ("language-model", "low_rank"))
    run = low_rank.train(row, seed=0, steps=20)
    assert math.isfinite(run["loss"])
    assert 0 < run["bytes"] < 1 / 200


def test_the_gaps_that_auto_counts_on_are_a_little_above_the_stored_runs() -> None:
    runs = store.select(store.read(ROOT / "benchmarks" / "results" / "low_rank.json"), seed=0)
    (ddp,) = store.select(runs, task=low_rank.GPT, message=low_rank.DDP)
    params = TASKS[low_rank.GPT].parameters
    for workers, share, round_trip in (2, 1 / 16, 1), (2, 1 / 16, 4), (8, 1 / 4, 1):
        gap = 0.03 * ladder.low_rank_share(params, workers) / share + 0.03 * (round_trip - 1)
        settings = {"share": share} | ({"round_trip": round_trip} if round_trip > 1 else {})
        (run,) = store.select(runs, task=low_rank.GPT, workers=workers, settings=settings)
        assert 0 <= gap - (run["loss"] - ddp["loss"]) <= 0.025
