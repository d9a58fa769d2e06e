"""Which measure of sharpness tells best how a model generalizes?

    python -m benchmarks.flatness --json benchmarks/results/flatness.json --kept

Sixty models, fixed beforehand, learn digits of which a fifth have wrong labels. They differ in
method, learning rate, weight decay, batch and width. Each measure ranks their mean models, and
Kendall's tau compares this with the order of their generalization gaps. All are measured alike:
four workers start from the mean model, and 20 steps of their own at a learning rate of 0.01 give
the directions of the Inverse Mean Valley. A distance from the mean says little without its norm, so
that both measures which are the inverse of one stand there times the norm too.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from scipy.stats import kendalltau  # type: ignore[import-untyped]
from torch import nn
from torch.optim import SGD

from benchmarks.common import store
from benchmarks.common.data import Split
from benchmarks.train.options import positive_int
from benchmarks.valley.runs import Task, build, gap_of, one_epoch
from consensus_opt import local_sgd, sharpness
from consensus_opt.simulation import Simulation

METHODS = ("sync", "SAM", "local SGD", "pull alone", "DPPF")
TASK = Task(epochs=30)
TASKS = (TASK, replace(TASK, width=8), replace(TASK, batch=16))
MODELS = list(product(METHODS, (0.01, 0.03), (0.0, 5e-4), TASKS))
LPF = "low_pass"
MEASURES = ("inverse_mean_valley", LPF, "epsilon_sharpness")
WORKERS, PROBE_STEPS, PROBE_LR, RISE = 4, 20, 0.01, 0.1


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the models that are missing, and show how measures and gaps agree."""
    options = parse(arguments)
    done = {run["number"]: run for run in store.read(options.json)}
    missing = [] if options.kept else [(n,) for n in range(len(MODELS)) if n not in done]
    for run in store.make(measure, missing, options.jobs):
        done[run["number"]] = run
        store.write(options.json, done.values())
        print(f"{len(done)}/{len(MODELS)} gap {run['gap']:.3f}, {run['seconds']} s", flush=True)
    Console(width=None if sys.stdout.isatty() else 120).print(table(list(done.values())))
    return 0


def measure(number: int) -> dict[str, Any]:
    """Train a model, and measure it."""
    begun = time.perf_counter()
    name, lr, decay, task = MODELS[number]
    simulation, split, _ = build(task, name, lr, seed=number, weight_decay=decay)
    for epoch in range(task.epochs):
        one_epoch(simulation, split, task, number, epoch)
    mean = simulation.mean()
    torch.manual_seed(number)
    return {
        "number": number,
        "method": name,
        "lr": lr,
        "weight_decay": decay,
        **asdict(task),
        "gap": round(gap_of(mean, split, task.redrawn), 4),
        **sharpness_of(mean, split),
        "seconds": round(time.perf_counter() - begun, 1),
    }


def sharpness_of(model: nn.Module, split: Split) -> dict[str, float]:
    """Return each measure of a model."""
    workers = Simulation(model, WORKERS, local_sgd(10**6), partial(SGD, lr=PROBE_LR))

    def loss() -> torch.Tensor:
        return workers.losses(split.train_x, split.train_y)

    def probe() -> None:
        inner = SGD([workers.flat], lr=PROBE_LR)
        for _ in range(PROBE_STEPS):
            rows = torch.randint(len(split.train_x), (WORKERS, 8))
            workers.flat.grad, _ = workers.gradients(
                workers.flat.detach(), split.train_x[rows], split.train_y[rows]
            )
            inner.step()

    optimizer = workers.optimizer
    found = {
        "inverse_mean_valley": sharpness.inverse_mean_valley(
            optimizer, loss, rise=RISE, probe=probe
        ),
        "low_pass": sharpness.low_pass(optimizer, loss),
        "epsilon_sharpness": sharpness.epsilon_sharpness(optimizer, loss, RISE),
    }
    norm = found["low_pass"].norm
    return {name: float(f"{each.value:.5g}") for name, each in found.items()} | {
        "norm": round(norm, 2)
    }


def table(runs: Sequence[dict[str, Any]], draws: int = 2000) -> Table:
    """One row for each measure, with a paired bootstrap over the models against LPF.

    The last column compares only models that differ in nothing but their method.
    """
    columns = {key: np.array([run[key] for run in runs]) for key in (*MEASURES, "norm", "gap")}
    gap, norm = columns.pop("gap"), columns.pop("norm")
    columns |= {f"{name} ||x_A||": columns[name] * norm for name in MEASURES if name != LPF}
    generator = np.random.default_rng(0)
    samples = generator.integers(len(runs), size=(draws, len(runs)))
    settings = [tuple(run[key] for key in ("lr", "weight_decay", "width", "batch")) for run in runs]
    alike = [[i for i, own in enumerate(settings) if own == each] for each in set(settings)]
    view = Table(
        title=f"{len(runs)} models: Kendall's tau of sharpness and generalization gap",
        caption="better than LPF: in which part of 2000 bootstrap samples of the models",
    )
    for heading in ("measure", "tau", "90 % of samples", "better than LPF", "methods alone"):
        view.add_column(heading, justify="left" if heading == "measure" else "right")
    taus = {
        name: np.array([tau(measured[s], gap[s]) for s in samples])
        for name, measured in columns.items()
    }
    for name, measured in columns.items():
        low, high = np.quantile(taus[name], (0.05, 0.95))
        better = "" if name == LPF else f"{(taus[name] > taus[LPF]).mean():.0%}"
        within = np.mean([tau(measured[group], gap[group]) for group in alike])
        interval = f"{low:.2f} to {high:.2f}"
        view.add_row(name, f"{tau(measured, gap):.2f}", interval, better, f"{within:.2f}")
    return view


def tau(a: np.ndarray[Any, Any], b: np.ndarray[Any, Any]) -> float:
    """Return Kendall's tau: 1 where both order the models alike, -1 where they do the reverse."""
    return float(kendalltau(a, b).statistic)


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.flatness", description=__doc__)
    add = parser.add_argument
    add("--json", type=Path, default=Path("runs/flatness.json"), help="file of the results")
    add("--kept", action="store_true", help="show what the file holds, and train nothing")
    add("--jobs", type=positive_int, default=1, help="models at a time, each on one core")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
