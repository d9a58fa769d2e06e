"""The runs of the study: the GPT of `benchmarks.real_size`, and tasks of `benchmarks.quality`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch

from benchmarks.common.store import Run
from benchmarks.quality import runs as small
from benchmarks.real_size import simulated, text
from benchmarks.real_size.jobs import TASKS

GPT = "gpt"
DDP, SIGNS, LOW_RANK = "DDP", "1bit", "low_rank"
STEPS = TASKS[GPT].epochs * TASKS[GPT].iterations
SEEDS = 0, 1


class Row(NamedTuple):
    """A training: `message` is DDP or a value of `compress=`; `settings` has other arguments."""

    task: str
    workers: int
    message: str
    settings: dict[str, float]


SMALL = {"language-model": 1970, "muon": 560, "diffusion": 1900, "cnn-sgd": 640}
"""The small tasks, each with the bytes of an eighth of its signs."""
ROWS = [
    Row(GPT, 2, DDP, {}),
    Row(GPT, 2, LOW_RANK, {"share": 1 / 16}),
    Row(GPT, 2, LOW_RANK, {"max_bytes": 27_000}),
    Row(GPT, 2, SIGNS, {"share": 1 / 8}),
    Row(GPT, 2, LOW_RANK, {"share": 1 / 16, "round_trip": 4}),
    Row(GPT, 8, LOW_RANK, {"share": 1 / 4}),
    *(
        Row(task, 2, message, {} if message == DDP else {"max_bytes": most})
        for task, most in SMALL.items()
        for message in (DDP, SIGNS, LOW_RANK)
    ),
]


def train(row: Row, seed: int, steps: int | None = None) -> Run:
    """Return the loss and the share of DDP's bytes; `steps` replaces the task's."""
    found = _gpt(row, seed, steps or STEPS) if row.task == GPT else _small(row, seed, steps)
    return {**row._asdict(), "seed": seed, **found}


def _gpt(row: Row, seed: int, steps: int) -> Run:
    settings = {"method": "controlled_streaming", "compress": row.message, **row.settings}
    if row.message == DDP:
        settings = {"method": "quantized_gradients", "bits": 32}
    with _products_in_bf16():
        found = simulated.train(settings, row.workers, steps, seed, TASKS[GPT].test)
    model_bytes = sum(each.nbytes for each in text.model().parameters())
    of_ddp = steps * model_bytes * 2 * (row.workers - 1) / row.workers
    return {"loss": found["loss"], "bytes": round(found["sent"] / of_ddp, 6)}


@contextmanager
def _products_in_bf16() -> Iterator[None]:
    """Run matrix products in bf16 where the processor has it, which halves the time."""
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


def _small(row: Row, seed: int, steps: int | None) -> Run:
    method = f"controlled_streaming(compress={row.message!r}, **{row.settings})"
    method = small.DDP if row.message == DDP else method
    found = small.train(row.task, row.workers, method, seed, steps)
    return {"loss": found["loss"], "bytes": found.get("bytes", 1.0)}
