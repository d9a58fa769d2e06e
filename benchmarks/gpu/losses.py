"""The loss at which each method ends the training of `text.py`, on simulated workers."""

from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any, NamedTuple

import torch
from torch import Tensor

import consensus_opt as co
from benchmarks.common.report import markdown
from benchmarks.gpu import text
from benchmarks.gpu.stacked import Identical, SparseLoCo, Workers, stack

Findings = dict[str, Any]


class Run(NamedTuple):
    method: str
    workers: int = 1
    lr: float = text.LR
    seed: int = 0


RULES: dict[str, Callable[[Sequence[Tensor]], Workers]] = {
    "DDP": Workers,
    "`low_rank_gradients()`": partial(Identical, method=co.low_rank_gradients()),
    **{
        f"SparseLoCo, outer rate {rate:g}": partial(
            SparseLoCo, period=15, density=1 / 32, rate=rate
        )
        for rate in (1.0, 0.6)
    },
}
RUNS = [
    *(Run("DDP", lr=lr) for lr in (text.LR, 2 * text.LR)),
    Run("DDP", seed=1),
    *(Run(method, workers) for workers in (2, 8) for method in list(RULES)[1:]),
]


def train(run: Run, device: torch.device) -> Findings:
    """Return the held-out loss, and the bytes that a worker has sent in a mean step."""
    size = text.SIZES[device.type]
    batches, held_out = size.sequences(run.seed, device)
    model = size.model(run.seed).to(device)
    parameters = sum(each.numel() for each in model.parameters())
    stack(model, run.workers)
    workers = RULES[run.method](list(model.parameters()))
    scheduler = text.adamw(model.parameters(), run.lr, size.steps)
    for done, batch in enumerate(batches, 1):
        model.zero_grad()
        with workers.training_pass():
            (run.workers * text.loss_on(model, batch)).backward()
        workers.after_backward()
        scheduler.optimizer.step()
        scheduler.step()
        workers.after_step(size.steps - done)
    found = {"loss": text.evaluate(model, held_out), "bytes": workers.bytes_sent / size.steps}
    return run._asdict() | found | {"parameters": parameters}


def measure_all(device: torch.device) -> Findings:
    """Make the runs. Several share a GPU, because one of them cannot launch enough to fill it."""
    with ProcessPoolExecutor(4 if device.type == "cuda" else 1, get_context("spawn")) as pool:
        return {"runs": list(pool.map(partial(train, device=device), RUNS))}


def table(found: Findings) -> str:
    """Return a Markdown table, in which bytes are a share of a ring all-reduce's in fp32."""
    rows = []
    for run in found["runs"]:
        count = run["workers"]
        of_ring = 4 * run["parameters"] * 2 * (count - 1) / count
        share = f"1/{of_ring / run['bytes']:.0f}" if count > 1 else "1"
        settings = [str(count) if count > 1 else "any", f"{run['lr']:g}", str(run["seed"])]
        rows.append([run["method"], *settings, f"{run['loss']:.4f}", share])
    return markdown(["method", "workers", "learning rate", "seed", "loss", "bytes"], rows)
