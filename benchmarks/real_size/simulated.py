"""The training of `text.py` with all workers in one process, which gives the loss of many nodes."""

import math
from collections.abc import Mapping
from functools import partial

import torch

from benchmarks.common.store import Run
from benchmarks.quality.runs import train_with, without_denormals
from benchmarks.quality.training import Inner, Training
from benchmarks.real_size import text
from consensus_opt.integrations.from_json import method_from_json


def train(settings: Mapping[str, object], nodes: int, steps: int, seed: int, held_out: int) -> Run:
    """Return the test of the mean model. The weights and batches are those of a real job."""
    batches = text.batches(seed, steps)
    training = Training(
        text.model,
        draw=lambda *_: next(batches),
        held_out=partial(text.held_out, held_out),
        optimizers=[Inner(text.optimizer, text.LR)],
        steps=steps,
        batch=text.BATCH,
        decay=lambda progress: text.lr_factor(round(progress * steps), steps),
        warm_up=0,
        clip=text.CLIP,
        in_turn=True,
        has_classes=True,
    )
    torch.manual_seed(seed)
    with without_denormals():
        found = train_with(training, nodes, method_from_json(settings), seed)
    if not math.isfinite(found["loss"]):
        return {"test": 0.0, "loss": None, "sent": 0}
    all_reduce = 2 * (nodes - 1) / nodes * sum(each.nbytes for each in text.model().parameters())
    sent = round(found["bytes"] * steps * all_reduce)
    return {"test": found["accuracy"], "loss": found["loss"], "sent": sent}
