"""Whole trainings, raced: the same model to the same accuracy, behind networks that differ.

    python -m benchmarks.race --json benchmarks/results/race.json --kept

Four workers train as if each were a machine with one RTX 3090 that trains ResNet-50 on 144 images
a step: 118 ms by timm's list (1,218 images a second with AMP). An all-reduce of its gradients sends
153 MB from each machine, which takes 490 ms at 2.5 Gbit/s, 123 ms at 10 and 12 ms at 100. What is
trained is a small network on digits, with links that are slower in proportion. As root, each worker
has a network namespace of its own (see :mod:`benchmarks.network`).

All have the same start, batches, optimizer and learning rates. Runs that the JSON file already
holds are not repeated, so that a measurement can be stopped and gone on with.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks import network
from benchmarks.common import data, report, store
from benchmarks.common.measuring import be_a_rank
from benchmarks.race.report import panel, tables
from benchmarks.race.runs import CONTENDERS, STEP_SECONDS, build, race
from benchmarks.train.options import natural, positive_int

WORKERS = 4
NETWORKS = {"2.5 Gbit/s": 4.0, "10 Gbit/s": 1.0, "100 Gbit/s": 0.1}
"""Time of an all-reduce of the gradients, in steps."""
HERE = [name for name in CONTENDERS if name != "decent-dp" or find_spec("decent_dp")]


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then show all; or be one of the workers."""
    options = parse(arguments)
    if options.rank_of:
        job = partial(race, options.methods, options.seed, options.rank_of.parent)
        be_a_rank(options.rank_of, job)
        return 0
    if not options.kept and "decent-dp" not in HERE:
        print("decent-dp is left out; pip install decent-dp brings it")
    done = {(run["seed"], run["network"], run["name"]) for run in store.read(options.json)}
    calls = []
    for seed, link in product(range(options.seeds), options.networks):
        if missing := [name for name in options.methods if (seed, link, name) not in done]:
            calls.append((link, seed, missing, options.workers))
    runs = store.extend(options, measure, calls, "{network}, seed {seed}: {name}")
    report.show(*tables(runs))
    report.figure(options.json.with_suffix(".png"), [partial(panel, runs=runs)], columns=1)
    return 0


def measure(link: str, seed: int, names: Sequence[str], workers: int) -> list[dict[str, Any]]:
    """Race behind links over which an all-reduce takes as many steps as it does in the cluster."""
    arguments = [f"--seed={seed}", "--methods", *names]
    runs = network.among(workers, bandwidth(link, workers), "benchmarks.race", arguments)
    return [{"network": link, **run} for run in runs]


def bandwidth(link: str, workers: int) -> float:
    """Return the bytes a second of a worker's link."""
    size = 4 * sum(parameter.numel() for parameter in build(data.load("digits")).parameters())
    return 2 * (workers - 1) / workers * size / (NETWORKS[link] * STEP_SECONDS)


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("race", __doc__, jobs=False)
    add = parser.add_argument
    add("--seeds", type=positive_int, default=3, help="runs of each, four minutes a seed")
    add("--methods", nargs="+", choices=HERE, default=HERE, metavar="METHOD", help="who races")
    add("--networks", nargs="+", choices=NETWORKS, default=list(NETWORKS), help="behind what")
    add("--workers", type=positive_int, default=WORKERS, help="machines; a file for each number")
    add("--seed", type=natural, help=argparse.SUPPRESS)
    add("--rank-of", type=Path, help=argparse.SUPPRESS)
    options = store.parse(parser, arguments)
    if not (options.kept or options.rank_of) and (reason := network.obstacle()):
        parser.error(f"{reason}; or show the runs that are kept: --kept")
    return options


if __name__ == "__main__":
    sys.exit(main())
