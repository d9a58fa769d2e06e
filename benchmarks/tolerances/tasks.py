"""The trainings, each with the best of four settings that DDP tried on another seed."""

from dataclasses import replace
from functools import partial

from benchmarks.common import models
from benchmarks.common.tasks import CIFAR_RESNET, CIFAR_VIT, CONTEXT, LANGUAGE_MODEL
from benchmarks.tolerances.muon import MuonWithAdamW

_BETAS = (0.9, 0.995)
_TEXT = replace(
    LANGUAGE_MODEL,
    held_out=lambda: tuple(each[:1024] for each in LANGUAGE_MODEL.held_out()),
    steps=384,
    batch=16,
)
TASKS = {
    "language_model": replace(
        _TEXT,
        model=partial(models.GPT, CONTEXT, width=208),
        inner=partial(_TEXT.inner, betas=_BETAS),
        lr=0.002,
    ),
    "resnet": replace(
        CIFAR_RESNET, inner=partial(CIFAR_RESNET.inner, momentum=0.8), steps=512, batch=64
    ),
    "vit": replace(CIFAR_VIT, lr=0.004),
    "muon": replace(_TEXT, inner=partial(MuonWithAdamW, betas=_BETAS), lr=0.04),
}
OPTIMIZERS = {"language_model": "Adam", "resnet": "SGD", "vit": "Adam", "muon": "Muon"}
"""What `consensus-opt plan --optimizer` is told."""
IMAGES = ("resnet", "vit")
