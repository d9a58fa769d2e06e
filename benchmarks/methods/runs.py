"""The methods of `benchmarks.methods`, and one training by each."""

import time
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR

import consensus_opt as co
from benchmarks.common import models
from benchmarks.common.data import Split, load, redraw
from benchmarks.common.evaluate import accuracy
from benchmarks.common.simulated import Batch
from benchmarks.train.trainer import lr_factor
from consensus_opt.simulation import Simulation

WORKERS, BATCH, EPOCHS, LR = 16, 4, 30, 0.05
STEPS = EPOCHS * (1437 // (WORKERS * BATCH))
DATA = ("wrong labels", "unlike workers")
METHODS = {
    "local_sgd(period=1)": co.local_sgd(period=1),
    "local_sgd(period=4)": co.local_sgd(period=4),
    "local_sgd(period=16)": co.local_sgd(period=16),
    "post_local(until=330)": co.post_local(until=STEPS // 2),
    "quadratic_sync(0.1)": co.quadratic_sync(2 * LR),
    'gossip_sgd("ring")': co.gossip_sgd("ring"),
    'gossip_sgd("one_peer_exponential")': co.gossip_sgd("one_peer_exponential"),
    'consensus_control("ring")': co.consensus_control("ring"),
    'dsgd_ac("ring", lr_reference=0.05)': co.dsgd_ac("ring", lr_reference=LR),
    "dppf(period=4, radius=5.0)": co.dppf(period=4, radius=5.0),
    "dppf(period=4, radius=10.0)": co.dppf(period=4, radius=10.0),
    "replace(dppf(), timing=QuadraticSync(0.1))": replace(
        co.dppf(), timing=co.QuadraticSync(2 * LR)
    ),
    "lsgd(period=4)": co.lsgd(period=4),
    "easgd(period=4)": co.easgd(period=4),
    "mgrawa(period=4)": co.mgrawa(period=4),
    "diloco(period=16)": co.diloco(period=16),
    "slowmo(period=16)": co.slowmo(period=16),
    'local_sgd(period=16, state="average")': co.local_sgd(16, state="average"),
    'local_sgd(period=16, state="quasi_global")': co.local_sgd(16, state="quasi_global"),
    'local_sgd(period=16, state="control_variates")': co.local_sgd(16, state="control_variates"),
    'dppf(period=4, state="control_variates")': co.dppf(4, state="control_variates"),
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
    simulation = Simulation(model, WORKERS, METHODS[name], sgd, total_steps=STEPS)
    optimizer = simulation.optimizer
    schedule = LambdaLR(optimizer, lr_factor("cosine", 0.05, STEPS))
    for _ in range(epochs):
        for batch in batches(split, data == "unlike workers"):
            simulation.step(*batch)
            schedule.step()
    return {
        "name": name,
        "data": data,
        "seed": seed,
        "accuracy": accuracy(simulation.mean(), split.test_x, split.test_y),
        "rounds": optimizer.rounds,
        "bytes": optimizer.bytes_sent,
        "seconds": round(time.perf_counter() - begun, 1),
    }


def wanted(seeds: int) -> list[tuple[str, str, int]]:
    """Return all runs; policies for optimizer state are for unlike data."""
    every = [(name, data, seed) for seed in range(seeds) for data in DATA for name in METHODS]
    return [key for key in every if "state=" not in key[0] or key[1] == DATA[-1]]


def batches(split: Split, unlike: bool) -> Iterable[Batch]:
    """Yield the batches of an epoch; the workers' shares go by label, or are random."""
    samples = len(split.train_y) // (WORKERS * BATCH) * BATCH
    order = split.train_y.argsort(stable=True) if unlike else torch.randperm(len(split.train_y))
    shares = order[: WORKERS * samples].view(WORKERS, samples)
    for index in shares[:, torch.randperm(samples)].split(BATCH, dim=1):
        yield split.train_x[index], split.train_y[index]
