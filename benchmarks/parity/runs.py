"""What each worker does for `benchmarks.parity`: one small training with each method.

    mpirun -n 4 python -m benchmarks.parity.runs --engine mpi --steps 24 --out FOLDER

Everything but the engine is fixed: digits, an MLP, the order of the images by rank and step.
`stacked()` is the same training with all workers in one process.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import consensus_opt as co
from benchmarks.common import data
from benchmarks.common.models import build
from benchmarks.train.launch import ENGINES, Worker, launch
from benchmarks.train.trainer import distribute, fit

METHODS = {
    "local_sgd": co.local_sgd(4),
    "ring gossip": co.gossip_sgd("ring"),
    "one-peer gossip": co.gossip_sgd("one_peer_exponential"),
    "dppf": co.dppf(4, alpha=0.1, lam=0.5),
    "control": co.consensus_control("ring", co.GradientNorm(0.04), during=(0.0, 0.75)),
}
BATCH = 32
Ended = tuple[Tensor, Tensor, int]
"""Parameters after the last step, the `decisions`, and the bytes that a rank or worker sent."""


def model_of(split: data.Split) -> nn.Module:
    """The model that every worker starts from."""
    torch.manual_seed(0)
    return build("mlp", split).to(split.train_x.device)


def sgd(parameters: Any) -> torch.optim.Optimizer:
    """The inner optimizer."""
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, nesterov=True, weight_decay=1e-4)


def batches(split: data.Split, rank: int, size: int, steps: int) -> Iterator[tuple[Tensor, Tensor]]:
    """The batches of one worker."""
    return islice(data.stream(split, BATCH, rank, size, 0, count(1)), steps)


def flat(model: nn.Module, sharding: str | None = None) -> Tensor:
    """All parameters in one vector; a collective call where they are sharded."""
    parameters = list(model.parameters())
    if sharding == "fsdp2":
        parameters = [parameter.full_tensor() for parameter in parameters]
    elif sharding == "zero3":
        from deepspeed.utils import safe_get_full_fp32_param

        parameters = [safe_get_full_fp32_param(parameter) for parameter in parameters]
    return torch.cat([parameter.detach().flatten() for parameter in parameters])


def decisions(log: list[co.RoundRecord]) -> Tensor:
    """Step, exchanges, distance and target of each round, (rounds, 4); NaN where unknown."""
    return torch.tensor(np.array([(r.step, r.exchanges, r.distance, r.target) for r in log], float))


def train(
    method: co.Method, split: data.Split, worker: Worker, steps: int, sharding: str | None = None
) -> Ended:
    """Train on this rank's batches; with a sharding, two ranks are one worker."""
    model, log = model_of(split), []
    inner, more = sgd(model.parameters()), {"total_steps": steps, "telemetry": log.append}
    network, optimizer = distribute(model, inner, method, worker, sharding, **more)
    list(fit(network, optimizer, batches(split, worker.rank, worker.size, steps)))
    ended = flat(model, sharding), decisions(log), optimizer.bytes_sent
    optimizer.synchronize()  # no round stays in flight on the transport of the next training
    return ended


def stacked(method: co.Method, split: data.Split, n: int, steps: int, ranks: int = 1) -> Ended:
    """Train n workers as the rows of one tensor; each takes the batches of so many ranks.

    Each worker's gradient is computed from a copy of its parameters, which begins where a process's
    own would: the bits of a matrix product depend on the place of its factors in memory.
    """
    model, log = model_of(split), []
    rows = nn.Parameter(flat(model).repeat(n, 1))
    more = {"transport": co.StackedTransport(n), "total_steps": steps, "telemetry": log.append}
    optimizer = co.ConsensusOptimizer(sgd([rows]), method, **more)
    streams = [batches(split, rank, n * ranks, steps) for rank in range(n * ranks)]
    for everyone in zip(*streams, strict=True):
        gradients = []
        for rank, (images, labels) in enumerate(everyone):
            vector_to_parameters(rows[rank // ranks].detach().clone(), model.parameters())
            loss = F.cross_entropy(model(images), labels)
            gradients.append(parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()])))
        rows.grad = torch.stack(gradients).view(n, ranks, -1).mean(1)
        optimizer.step()
    return rows.detach(), decisions(log), optimizer.bytes_sent // n


def against_stacked(
    method: co.Method, worker: Worker, steps: int, sharding: str | None = None
) -> dict[str, float]:
    """Return the largest relative difference from stacked workers, and a rank's share of bytes."""
    split, ranks = data.load("digits").to(worker.device), 2 if sharding else 1
    own, _, sent = train(method, split, worker, steps, sharding)
    rows, _, whole = stacked(method, split, worker.size // ranks, steps, ranks)
    difference = (own - rows[worker.rank // ranks]).abs().max() / rows.abs().max()
    worst = np.max(worker.gather([difference.item(), sent / whole]), axis=0).tolist()
    return {"difference": worst[0], "share_of_bytes": worst[1]}


def main() -> None:
    """Train with every method, and leave parameters and logs in `--out`/RANK.pt."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--engine", choices=ENGINES, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True, help="an existing folder")
    options = parser.parse_args()
    torch.set_num_threads(1)
    split = data.load("digits")
    with launch(engine=options.engine) as worker:
        ended = {k: train(each, split, worker, options.steps)[:2] for k, each in METHODS.items()}
        torch.save(ended, options.out / f"{worker.rank}.pt")


if __name__ == "__main__":
    main()
