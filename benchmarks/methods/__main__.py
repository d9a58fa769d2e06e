"""Every method of the package on one small task, for the pages in docs/methods.

    python -m benchmarks.methods --json benchmarks/results/methods.json --kept

16 simulated workers learn digits: with a fifth of the labels redrawn at random, and with right
labels, but unlike data, where each worker has images of one or two digits alone. Nothing is tuned
for a method. Runs that the file already holds are not repeated; `--kept` shows what it holds, as
the table of the documentation.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.common import models, store
from benchmarks.common.data import Split, load, redraw
from benchmarks.common.evaluate import score
from benchmarks.common.report import markdown, spread
from benchmarks.train.__main__ import lr_factor
from benchmarks.train.options import positive_int
from consensus_opt import (
    Method,
    QuadraticSync,
    consensus_control,
    diloco,
    dppf,
    dsgd_ac,
    easgd,
    gossip_sgd,
    local_sgd,
    lsgd,
    mgrawa,
    post_local,
    quadratic_sync,
    slowmo,
)
from consensus_opt.simulation import Simulation

WORKERS, BATCH, EPOCHS, LR = 16, 4, 30, 0.05
STEPS = EPOCHS * (1437 // (WORKERS * BATCH))
DATA = ("wrong labels", "unlike workers")
METHODS: dict[str, Callable[[], Method]] = {
    "local_sgd(period=1)": lambda: local_sgd(period=1),
    "local_sgd(period=4)": lambda: local_sgd(period=4),
    "local_sgd(period=16)": lambda: local_sgd(period=16),
    "post_local(until=330)": lambda: post_local(until=STEPS // 2),
    "quadratic_sync(0.1)": lambda: quadratic_sync(2 * LR),
    'gossip_sgd("ring")': lambda: gossip_sgd("ring"),
    'gossip_sgd("one_peer_exponential")': lambda: gossip_sgd("one_peer_exponential"),
    'consensus_control("ring")': lambda: consensus_control("ring"),
    'dsgd_ac("ring", lr_reference=0.05)': lambda: dsgd_ac("ring", lr_reference=LR),
    "dppf(period=4, radius=5.0)": lambda: dppf(period=4, radius=5.0),
    "dppf(period=4, radius=10.0)": lambda: dppf(period=4, radius=10.0),
    "replace(dppf(), timing=QuadraticSync(0.1))": lambda: replace(
        dppf(), timing=QuadraticSync(2 * LR)
    ),
    "lsgd(period=4)": lambda: lsgd(period=4),
    "easgd(period=4)": lambda: easgd(period=4),
    "mgrawa(period=4)": lambda: mgrawa(period=4),
    "diloco(period=16)": lambda: diloco(period=16),
    "slowmo(period=16)": lambda: slowmo(period=16),
    'local_sgd(period=16, state="average")': lambda: local_sgd(16, state="average"),
    'local_sgd(period=16, state="quasi_global")': lambda: local_sgd(16, state="quasi_global"),
    'local_sgd(period=16, state="control_variates")': lambda: local_sgd(
        16, state="control_variates"
    ),
    'dppf(period=4, state="control_variates")': lambda: dppf(4, state="control_variates"),
}


def train(name: str, data: str, seed: int, epochs: int = EPOCHS) -> dict[str, Any]:
    """Train once; return the accuracy of the mean model on test images, and what was sent."""
    begun = time.perf_counter()
    torch.set_num_threads(1)
    split = load("digits")
    if data == "wrong labels":
        split = redraw(split, 0.2, seed)
    torch.manual_seed(seed)
    sgd = partial(torch.optim.SGD, lr=LR, momentum=0.9, nesterov=True, weight_decay=5e-4)
    model = models.build("mlp", split)
    simulation = Simulation(model, WORKERS, METHODS[name](), sgd, total_steps=STEPS)
    schedule = LambdaLR(simulation.optimizer, lr_factor("cosine", 0.05, STEPS))
    for _ in range(epochs):
        for index in batches(split, data == "unlike workers"):
            simulation.step(split.train_x[index], split.train_y[index])
            schedule.step()
    optimizer = simulation.optimizer
    return {
        "name": name,
        "data": data,
        "seed": seed,
        "accuracy": score(simulation.mean(), split.test_x, split.test_y)[1] / len(split.test_x),
        "rounds": optimizer.rounds,
        "bytes": optimizer.bytes_sent,
        "seconds": round(time.perf_counter() - begun, 1),
    }


def wanted(seeds: int) -> list[tuple[str, str, int]]:
    """Return all runs; policies for optimizer state are for unlike data."""
    every = [(name, data, seed) for seed in range(seeds) for data in DATA for name in METHODS]
    return [key for key in every if "state=" not in key[0] or key[1] == DATA[-1]]


def batches(split: Split, unlike: bool) -> Iterable[Tensor]:
    """Return the indices of an epoch, one row a worker; by label, or over all images."""
    samples = len(split.train_y) // (WORKERS * BATCH) * BATCH
    order = split.train_y.argsort(stable=True) if unlike else torch.randperm(len(split.train_y))
    shares = order[: WORKERS * samples].view(WORKERS, samples)
    return shares[:, torch.randperm(samples)].split(BATCH, dim=1)


def table(runs: Sequence[dict[str, Any]]) -> str:
    """Return one row for each method: accuracies in %, and bytes against `local_sgd(1)`."""
    most = max((run["bytes"] for run in runs if run["name"] == next(iter(METHODS))), default=0)
    rows = []
    for name in METHODS:
        own = [run for run in runs if run["name"] == name]
        if not own:
            continue
        cells = [spread([100 * r["accuracy"] for r in own if r["data"] == data]) for data in DATA]
        sent = f"{own[0]['bytes'] / most:.0%}" if most else ""
        rows.append([f"`{name}`", *cells, sent])
    return markdown(["method", *DATA, "bytes"], rows)


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then print the table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.methods", formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--json", type=Path, default=Path("runs/methods.json"), help="file of the results")
    add("--seeds", type=positive_int, default=3, help="runs of each")
    add("--kept", action="store_true", help="show what the file holds, and make no run")
    add("--jobs", type=positive_int, default=1, help="runs at a time, each on one core")
    options = parser.parse_args(arguments)
    done = {(run["name"], run["data"], run["seed"]): run for run in store.read(options.json)}
    if not options.kept:
        missing = [key for key in wanted(options.seeds) if key not in done]
        for run in store.make(train, missing, options.jobs):
            done[run["name"], run["data"], run["seed"]] = run
            store.write(options.json, done.values())
    print(table(list(done.values())))
    return 0


if __name__ == "__main__":
    sys.exit(main())
