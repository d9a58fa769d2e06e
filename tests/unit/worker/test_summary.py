"""The sentences of the summary, the warning of a slow machine, and the count of a link's bytes."""

from functools import partial

import pytest
import torch

from consensus_opt.backends import traffic
from consensus_opt.worker.log import summary
from consensus_opt.worker.log.stragglers import Stragglers


def test_ddp_takes_its_forward_passes_and_its_messages_or_else_its_computation() -> None:
    assert summary.time_taken(100, 40.0, 0.25) == "100 steps took 40 s, of which 25% was waiting."
    slow, fast = (summary.time_of_ddp(100, 30.0, 10**9, each) for each in (12.5e6, 1.25e9))
    assert slow == "Plain DDP would take about 90 s on this link of 100 Mbit/s."
    assert "about 30 s on this link of 10,000 Mbit/s" in fast


def test_the_bytes_of_probes_are_no_part_of_the_share() -> None:
    assert summary.link(5e7, 0, 10**9) == "This worker sent 50 MB in all, 5.0% of DDP's 1 GB."
    assert summary.link(3e8, 25 * 10**7, 10**9) == (
        "This worker sent 300 MB in all: 250 MB to measure the link, and otherwise 5.0% of DDP's "
        "1 GB."
    )


def test_only_long_waits_or_a_distance_far_above_its_target_get_advice() -> None:
    advice = partial(summary.advice_on_time, straggling=0.0, is_auto=False)
    assert advice(40.0, 0.0) == advice(2.0, 0.5) == ""
    assert "auto() fits the method" in advice(40.0, 0.5)
    assert "larger batches" in advice(40.0, 0.5, is_auto=True)
    assert "slow machine, which has cost up to 20 s" in advice(40.0, 0.5, straggling=20.0)
    assert "script's own collective calls" in advice(40.0, 0.5, script_share=0.4)
    assert summary.advice_on_distance([2.4], "max_bytes=9") == ""
    assert "limit max_bytes=9" in summary.advice_on_distance([3.0], "max_bytes=9")


def warnings_of(rounds: list[dict[int, float]], ranks: int = 1) -> list[str]:
    stragglers = Stragglers()
    texts = [
        stragglers.add(max(each, key=each.get), ranks, min(each.values()), max(each.values()), 1)
        for each in rounds
    ]
    return [text for text in texts if text]


def test_a_worker_that_is_mostly_slow_is_named_once_with_its_cost() -> None:
    slow, even = {0: 0.4, 1: 0.6}, {0: 0.4, 1: 0.4}
    (text,) = warnings_of(3 * ([slow] * 7 + [even] + [slow] * 7 + [even] * 20))
    assert text.startswith("Rank 1 is slow: it computes a step in 0.6 s, and the fastest worker in")
    assert "up to 33% of its time" in text
    (text,) = warnings_of([{0: 0.6, 1: 0.4, 2: 0.4}] * 20, ranks=8)
    assert text.startswith("Worker 0 (ranks 0 to 7) is slow")


def test_jitter_and_batches_of_changing_length_name_nobody() -> None:
    assert not warnings_of([{0: 0.001, 1: 0.004}] * 1000)
    assert not warnings_of([{0: 0.4, 1: 0.8}, {0: 0.8, 1: 0.4}] * 100)
    assert not warnings_of([{0: 0.4, 1: 0.8}] * 9)


def test_only_what_leaves_a_worker_counts_and_for_all_of_its_ranks() -> None:
    worker = frozenset({0, 1})
    traffic.take(worker, 2)
    for ranks, expected in ([0, 1], 0), ([0, 2], 200), ([0, 1, 2, 3], 100), ([], 200):
        traffic.count(ranks, 100)
        assert traffic.take(worker, 2) == expected


@pytest.mark.parametrize("ranks", [1, 2, 3, 8, 13])
def test_a_broadcast_reaches_each_other_rank_once(ranks: int) -> None:
    sent = [traffic.broadcast_bytes(torch.ones(1), rank - 1, ranks) for rank in range(ranks)]
    assert sum(sent) == 4 * (ranks - 1)
