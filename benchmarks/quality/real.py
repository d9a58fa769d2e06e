"""A run on real gloo ranks, each in a network namespace of its own."""

import json
from functools import partial

from benchmarks import network
from benchmarks.common.measuring import be_a_rank, command_line
from benchmarks.common.store import Run
from benchmarks.quality import runs

BANDWIDTH = 1e9 / 8
"""Bytes a second. The network changes no loss."""
TIMEOUT = 3600


def train(task: str, workers: int, method: str, seed: int, steps: int | None = None) -> Run:
    """Return what `runs.train` finds on real ranks, with the flag "real"; needs root."""
    call = json.dumps([task, workers, method, seed, steps])
    return {**network.among(workers, BANDWIDTH, __name__, [call], TIMEOUT), "real": True}


if __name__ == "__main__":
    parser = command_line("quality.real", "One rank of `python -m benchmarks.quality --real`.")
    parser.add_argument("call", type=json.loads)
    options = parser.parse_args()
    be_a_rank(options.rank_of, partial(runs.train, *options.call))
