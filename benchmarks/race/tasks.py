"""What is trained in the race: sized so that a run takes a core about half a minute."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from torch.optim import AdamW

from benchmarks.common import models
from benchmarks.common.tasks import CIFAR_RESNET, CONTEXT, LANGUAGE_MODEL, Batch, Task
from benchmarks.race.muon import MuonWithAdamW


def _first(count: int, batch: Batch) -> Batch:
    return batch[0][:count], batch[1][:count]


TASKS = {
    "language_model": replace(
        LANGUAGE_MODEL,
        model=partial(models.GPT, CONTEXT, width=208),
        held_out=lambda: _first(1024, LANGUAGE_MODEL.held_out()),
        lr=0.002,
        steps=384,
        batch=16,
    ),
    "resnet": replace(CIFAR_RESNET, steps=512, batch=64),
    "vit": replace(
        CIFAR_RESNET,
        model=partial(models.ViT, 3, 16, 10, width=80, patch=4),
        inner=partial(AdamW, betas=(0.9, 0.95), weight_decay=0.05, fused=True),
        lr=0.002,
        steps=512,
        batch=64,
    ),
    "muon": replace(
        LANGUAGE_MODEL,
        held_out=lambda: _first(1024, LANGUAGE_MODEL.held_out()),
        inner=MuonWithAdamW,
        lr=0.02,
        steps=384,
        batch=16,
    ),
}
DECAYS = {
    "language_model": ("beta2", 0.95, 0.995),
    "resnet": ("momentum", 0.9, 0.8),
    "vit": ("beta2", 0.95, 0.995),
    "muon": ("beta2", 0.95, 0.995),
}
"""The optimizer's setting that is tuned beside the rate: its name, its value, and the other one."""
OPTIMIZERS = {"language_model": "Adam", "resnet": "SGD", "vit": "Adam", "muon": "Muon"}
"""What `consensus-opt plan --optimizer` is told."""
IMAGES = ("resnet", "vit")
WITH_BATCH_NORM = ("resnet",)


def configured(task: Task, settings: Mapping[str, Any], length: float = 1) -> Task:
    """Return a task with tuned settings, and `length` times the steps after the same warm-up."""
    inner = task.inner
    if "beta2" in settings:
        inner = partial(inner, betas=(0.9, settings["beta2"]))
    if "momentum" in settings:
        inner = partial(inner, momentum=settings["momentum"])
    steps, warm_up = round(length * task.steps), task.warm_up and task.warm_up / length
    return replace(task, inner=inner, lr=settings["lr"], steps=steps, warm_up=warm_up)
