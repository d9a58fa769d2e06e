"""The models of `benchmarks.flatness`: each is trained, and its sharpness measured."""

from __future__ import annotations

import time
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from typing import Any

import torch
from torch import nn
from torch.optim import SGD

from benchmarks.common.data import Split
from benchmarks.common.simulated import batches
from benchmarks.valley.runs import Task, build, gap_of
from consensus_opt import local_sgd, sharpness
from consensus_opt.simulation import Simulation

METHODS = ("sync", "SAM", "local SGD", "pull alone", "DPPF")
TASK = Task(epochs=30)
TASKS = (TASK, replace(TASK, width=8), replace(TASK, batch=16))
MODELS = list(product(METHODS, (0.01, 0.03), (0.0, 5e-4), TASKS))
LPF = "low_pass"
MEASURES = ("inverse_mean_valley", LPF, "epsilon_sharpness")
WORKERS, PROBE_STEPS, PROBE_LR, RISE = 4, 20, 0.01, 0.1


def measure(number: int) -> dict[str, Any]:
    """Train a model, and measure it."""
    begun = time.perf_counter()
    name, lr, decay, task = MODELS[number]
    simulation, split, _ = build(task, name, lr, seed=number, weight_decay=decay)
    simulation.fit(batches(split, task.workers * task.batch, number, range(task.epochs)))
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
