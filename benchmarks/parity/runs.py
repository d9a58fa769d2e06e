"""What each worker does for `benchmarks.parity`: one small training with each method.

    mpirun -n 4 python -m benchmarks.parity.runs --engine mpi --steps 24 --out FOLDER

Everything but the engine is fixed: digits, an MLP, the order of the images by rank and step.
`stacked()` is the same training with all workers in one process.
"""

import argparse
from collections.abc import Callable, Iterator
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import consensus_opt as co
from benchmarks.common import data
from benchmarks.common.models import build
from benchmarks.train.launch import ENGINES, Worker, launch
from benchmarks.train.trainer import distribute, fit


def sgd(parameters: Any) -> torch.optim.Optimizer:
    """The inner optimizer with which steps of `controlled_streaming()` wait."""
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, nesterov=True, weight_decay=1e-4)


def adamw(parameters: Any) -> torch.optim.Optimizer:
    """The inner optimizer with which its rounds run in the background."""
    return torch.optim.AdamW(parameters, lr=3e-3, betas=(0.9, 0.95))


class Setup(NamedTuple):
    """A method, and what makes its inner optimizer."""

    method: co.Method
    inner: Callable[[Any], torch.optim.Optimizer] = sgd


RECOMMENDED = {
    "controlled, AdamW": Setup(co.controlled_streaming(), adamw),
    "controlled, SGD": Setup(co.controlled_streaming()),
}
QUANTIZED = {"quantized gradients": Setup(co.quantized_gradients())}
IN_FEW_BITS = RECOMMENDED | QUANTIZED
"""These round to a few bits, so a difference in a last bit can grow into a whole level."""
SETUPS = IN_FEW_BITS | {
    "local_sgd": Setup(co.local_sgd(4)),
    "ring gossip": Setup(co.gossip_sgd("ring")),
    "one-peer gossip": Setup(co.gossip_sgd("one_peer_exponential")),
    "dppf": Setup(co.dppf(4, alpha=0.1, lam=0.5)),
    "control": Setup(co.consensus_control("ring", co.GradientNorm(0.04), during=(0.0, 0.75))),
}
BATCH = 32
Ended = tuple[Tensor, Tensor, int]
"""Parameters after the last step, the `decisions`, and the bytes that a rank or worker sent."""


def model_of(split: data.Split) -> nn.Module:
    """The model that every worker starts from."""
    torch.manual_seed(0)
    return build("mlp", split).to(split.train_x.device)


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
    """Step, exchanges, share, distance and target of each round, (rounds, 5); NaN where unknown."""
    rows = [(r.step, r.exchanges, r.share, r.distance, r.target) for r in log]
    return torch.tensor(np.array(rows, float))


def train(
    setup: Setup, split: data.Split, worker: Worker, steps: int, sharding: str | None = None
) -> Ended:
    """Train on this rank's batches; with a sharding, two ranks are one worker."""
    model = model_of(split)
    log: list[co.RoundRecord] = []
    inner = setup.inner(model.parameters())
    network, optimizer = distribute(
        model, inner, setup.method, worker, sharding, total_steps=steps, telemetry=log.append
    )
    fit(network, optimizer, batches(split, worker.rank, worker.size, steps))
    ended = flat(model, sharding), decisions(log), optimizer.bytes_sent
    optimizer.synchronize()  # no round stays in flight on the transport of the next training
    return ended


def stacked(setup: Setup, split: data.Split, n: int, steps: int, ranks: int = 1) -> Ended:
    """Train n workers as the rows of each parameter; each takes the batches of so many ranks.

    Each worker's gradient is computed from a copy of its parameters, which begins where a process's
    own would: the bits of a matrix product depend on the place of its factors in memory.
    """
    model = model_of(split)
    log: list[co.RoundRecord] = []
    copies = list(model.parameters())
    stacks = [nn.Parameter(torch.stack(n * [each.detach()])) for each in copies]
    more = {"transport": co.StackedTransport(n), "total_steps": steps, "telemetry": log.append}
    optimizer = co.ConsensusOptimizer(setup.inner(stacks), setup.method, **more)
    streams = [batches(split, rank, n * ranks, steps) for rank in range(n * ranks)]
    for everyone in zip(*streams, strict=True):
        gradients = []
        for rank, (images, labels) in enumerate(everyone):
            for copy, rows in zip(copies, stacks, strict=True):
                copy.data.copy_(rows.data[rank // ranks])
            gradients.append(torch.autograd.grad(F.cross_entropy(model(images), labels), copies))
        for rows, of_ranks in zip(stacks, zip(*gradients, strict=True), strict=True):
            rows.grad = torch.stack(of_ranks).unflatten(0, (n, ranks)).mean(1)
        optimizer.step()
    ended = torch.cat([rows.detach().flatten(1) for rows in stacks], 1)
    return ended, decisions(log), optimizer.bytes_sent // n


def against_stacked(
    setup: Setup, worker: Worker, steps: int, sharding: str | None = None
) -> dict[str, float]:
    """Compare a training with that of stacked workers; return the worst figures of any rank.

    These are the largest difference of a parameter, relative to the largest parameter, and the
    rank's share of the bytes.
    """
    split = data.load("digits").to(worker.device)
    ranks = 2 if sharding else 1
    own, _, sent = train(setup, split, worker, steps, sharding)
    rows, _, whole = stacked(setup, split, worker.size // ranks, steps, ranks)
    expected = rows[worker.rank // ranks]
    found = {
        "difference": float((own - expected).abs().max() / rows.abs().max()),
        "share_of_bytes": sent / whole,
    }
    worst = np.max(worker.gather(list(found.values())), axis=0).tolist()
    return dict(zip(found, worst, strict=True))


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
        ended = {k: train(each, split, worker, options.steps)[:2] for k, each in SETUPS.items()}
        torch.save(ended, options.out / f"{worker.rank}.pt")


if __name__ == "__main__":
    main()
