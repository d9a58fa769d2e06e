"""The training from scratch: a GPT on the characters of Python's standard library."""

import math
from collections.abc import Iterator
from functools import partial

import torch
from torch import Generator, Tensor

from benchmarks.common import models, tasks

BATCH = 32
"""The sequences of all workers in a step."""
LR = 2e-3
CLIP = 1.0
_WARM_UP = 0.1

model = partial(models.GPT, tasks.CONTEXT, width=256, depth=4)
optimizer = partial(torch.optim.AdamW, betas=(0.9, 0.99), weight_decay=0.1, fused=True)


def lr_factor(step: int, steps: int) -> float:
    """Return the factor on the learning rate, which warms up and then follows half a cosine."""
    done = (step + 1) / steps
    if done < _WARM_UP:
        return done / _WARM_UP
    return 0.51 + 0.49 * math.cos(math.pi * (done - _WARM_UP) / (1 - _WARM_UP))


def batches(seed: int, steps: int) -> Iterator[tasks.Batch]:
    """Return the inputs and targets of all workers in each step. No target comes twice."""
    sequences = _shuffled(tasks.characters(held_out=False), seed, steps * BATCH)
    return ((each[:, :-1], each[:, 1:]) for each in sequences.split(BATCH))


def held_out(count: int) -> tasks.Batch:
    """Return sequences from files that no worker trains on."""
    sequences = _shuffled(tasks.characters(held_out=True), 0, count)
    return sequences[:, :-1], sequences[:, 1:]


def _shuffled(text: Tensor, seed: int, count: int) -> Tensor:
    sequences = text.unfold(0, tasks.CONTEXT + 1, tasks.CONTEXT)
    if count > len(sequences):
        raise ValueError(
            f"{count} sequences are needed, and the text has {len(sequences)}; take fewer steps"
        )
    order = torch.randperm(len(sequences), generator=Generator().manual_seed(seed))
    return sequences[order[:count]].long()
