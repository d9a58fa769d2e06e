"""The runs of the study: the GPT of `benchmarks.real_size`, and tasks of `benchmarks.quality`."""

from __future__ import annotations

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


class Call(NamedTuple):
    """A run: `message` is DDP or a value of `compress=`, and `settings` has the other arguments."""

    task: str
    workers: int
    message: str
    settings: dict[str, float]
    seed: int


def train(*fields: object, steps: int | None = None) -> Run:
    """Return the loss and the share of DDP's bytes for the fields of a `Call`."""
    call = Call(*fields)
    found = _gpt(call, steps or STEPS) if call.task == GPT else _small(call, steps)
    return call._asdict() | found


def _gpt(call: Call, steps: int) -> Run:
    settings = {"method": "controlled_streaming", "compress": call.message, **call.settings}
    if call.message == DDP:
        settings = {"method": "quantized_gradients", "bits": 32}
    with _products_in_bf16():
        found = simulated.train(settings, call.workers, steps, call.seed, TASKS[GPT].test)
    model_bytes = sum(each.nbytes for each in text.model().parameters())
    of_ddp = steps * model_bytes * 2 * (call.workers - 1) / call.workers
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


def _small(call: Call, steps: int | None) -> Run:
    method = f"controlled_streaming(compress={call.message!r}, **{call.settings})"
    method = small.DDP if call.message == DDP else method
    found = small.train(call.task, call.workers, method, call.seed, steps)
    return {"loss": found["loss"], "bytes": found.get("bytes", 1.0)}
