"""benchmarks.sync_batch_norm: its layer, and the limit and the table that rest on its runs."""

from pathlib import Path
from statistics import fmean

import torch
from torch import nn

from benchmarks.common import store
from benchmarks.sync_batch_norm.__main__ import differences, table
from benchmarks.sync_batch_norm.runs import NodeNorm
from consensus_opt.backends.sync_batch_norm import MIN_NODE_BATCH

ROOT = Path(__file__).parents[2]
RUNS = store.read(ROOT / "benchmarks" / "results" / "sync_batch_norm.json")


def test_each_node_is_normalized_by_itself_and_the_running_statistics_are_their_mean() -> None:
    x, layer, nodes = (
        torch.randn(12, 5, 2, 2),
        NodeNorm(5, 3),
        [nn.BatchNorm2d(5) for _ in range(3)],
    )
    output = layer(x)
    for m, node in enumerate(nodes):
        torch.testing.assert_close(output[m::3], node(x[m::3]))
    for name in "running_mean", "running_var":
        expected = torch.stack([each.get_buffer(name) for each in nodes]).mean(0)
        torch.testing.assert_close(layer.get_buffer(name), expected)


def test_the_limit_is_the_smallest_batch_that_costs_less_than_half_of_the_default_gap() -> None:
    at_limit, below = (differences(RUNS, MIN_NODE_BATCH // each, "loss") for each in (1, 2))
    assert fmean(at_limit) < 0.015 < fmean(below)


def test_the_manual_has_the_table_of_the_stored_runs() -> None:
    assert table(RUNS) in (ROOT / "docs" / "results.md").read_text()
