"""The trainings by their names. Outside of `UNTUNED`, each has a learning rate that suits DDP."""

import copy
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, optim
from torch.nn.functional import mse_loss

from benchmarks.common import tasks as common
from benchmarks.common.models import resnet8
from benchmarks.demo import train as demo
from benchmarks.quality import data, models
from benchmarks.quality.optimizers import Adafactor, InTurn, Lamb, Muon
from benchmarks.quality.training import Inner, Single, Training, constant, fit, linear


class Subclass(optim.AdamW):
    """AdamW under another name."""


def _third_party(name: str, parameters: Iterable[Tensor], **settings: Any) -> optim.Optimizer:
    import pytorch_optimizer

    return getattr(pytorch_optimizer, name)(parameters, **settings)


def _on(samples: Callable[[], data.Samples], **settings: Any) -> Training:
    draw = partial(data.draw, samples)
    return Training(draw=draw, held_out=lambda: samples().held_out, **settings)


def _gpt(*optimizers: Inner) -> Training:
    return _on(data.code, model=models.TinyGPT, optimizers=optimizers, steps=500, batch=64, clip=1)


def _cnn(inner: Inner) -> Training:
    return _on(data.photos, model=models.cnn, optimizers=[inner], steps=600, batch=64, **_CIFAR)


def shared(task: common.Task, **settings: Any) -> Training:
    """Return a task that other studies train too."""
    return Training(
        model=task.model,
        draw=lambda _slices, count, generator: task.draw(count, generator),
        held_out=task.held_out,
        optimizers=[Inner(task.inner, task.lr)],
        steps=task.steps,
        batch=task.batch,
        **({"warm_up": task.warm_up} if task.warm_up else {"warm_up": 0, "decay": constant}),
        **settings,
    )


def _untuned(name: str, tuned: Training) -> dict[str, Training]:
    flat = replace(tuned.times(1 / 4), decay=constant, warm_up=0)
    return {
        f"{name}-quarter-rate": tuned.times(1 / 4),
        f"{name}-double-rate": tuned.times(2),
        f"{name}-constant-rate": flat,
        f"{name}-200-steps": replace(tuned, steps=200),
        f"{name}-stages": replace(flat, steps=60, stages=4),
    }


@cache
def _pretrained() -> models.TinyGPT:
    training = TASKS["adamw"]
    with torch.random.fork_rng():
        torch.manual_seed(0)
        alone = Single(training, training.model())
        list(fit(alone, alone.optimizers(), training.batches(0, 1)))
    return alone.result()


_CIFAR = {"has_classes": True, "needs_cifar": True}
_ADAM = {"betas": (0.9, 0.95), "weight_decay": 0.1, "fused": True}
_ADAMW = partial(optim.AdamW, **_ADAM)
_LARS = partial(_third_party, "LARS", momentum=0.9, weight_decay=5e-4)
_GPT_ADAMW = _gpt(Inner(_ADAMW, 0.01))
_CNN_ADAMW = _cnn(Inner(_ADAMW, 0.005))
_CNN_SGD = _cnn(Inner(partial(optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True), 0.05))
_RESNET = shared(common.CIFAR_RESNET, has_batch_norm=True, in_turn=True, **_CIFAR)

HELD_OUT = {
    "nadam": _gpt(Inner(partial(optim.NAdam, foreach=True), 0.005)),
    "adamax": _gpt(Inner(partial(optim.Adamax, foreach=True), 0.02)),
    "adadelta": _cnn(Inner(partial(optim.Adadelta, foreach=True), 2.0)),
    "lars": _cnn(Inner(_LARS, 5.0, stacked=partial(InTurn, _LARS))),
}
"""No default of the package may be chosen on these."""
UNTUNED = {
    **_untuned("adamw", _GPT_ADAMW),
    "adamw-high-constant-rate": replace(_GPT_ADAMW, decay=constant, warm_up=0),
    **_untuned("cnn-adamw", _CNN_ADAMW),
    "fine-tuning": _on(
        data.prose,
        model=lambda: copy.deepcopy(_pretrained()),
        optimizers=[Inner(partial(optim.AdamW, fused=True), 0.001)],
        steps=200,
        batch=32,
        decay=linear,
        warm_up=0,
        clip=1,
    ),
}
"""Jobs as users bring them, whose rates and schedules nobody has tuned."""
TASKS = {
    "adamw": _GPT_ADAMW,
    "adamw-short": replace(_GPT_ADAMW, steps=300),
    "subclass": _gpt(Inner(partial(Subclass, **_ADAM), 0.01)),
    "muon": _gpt(
        Inner(Muon, 0.04, partial(Muon, stacked=True), names=".*matrices"),
        Inner(_ADAMW, 0.02, names="(?!.*matrices)"),
    ),
    "lamb": _gpt(Inner(Lamb, 0.015, partial(Lamb, stacked=True))),
    "adafactor": _gpt(Inner(optim.Adafactor, 0.04, partial(Adafactor, stacked=True))),
    "rmsprop": _gpt(Inner(partial(optim.RMSprop, foreach=True), 0.004)),
    "rmsprop-momentum": _gpt(
        Inner(partial(optim.RMSprop, alpha=0.9, momentum=0.9, foreach=True), 5e-4)
    ),
    "lora": _on(
        data.prose,
        model=lambda: models.add_lora(copy.deepcopy(_pretrained())),
        optimizers=[Inner(partial(optim.AdamW, fused=True), 0.02)],
        steps=300,
        batch=32,
        decay=linear,
        clip=1,
    ),
    "word2vec": _on(
        data.word_pairs,
        model=models.Word2Vec,
        optimizers=[Inner(partial(optim.Adagrad, fused=True), 0.15)],
        steps=300,
        batch=512,
        decay=constant,
    ),
    "diffusion": _on(
        data.noisy_photos,
        model=models.denoiser,
        optimizers=[Inner(partial(optim.Adam, fused=True), 0.004)],
        steps=600,
        batch=64,
        loss=mse_loss,
        ema=0.98,
        decay=constant,
        needs_cifar=True,
    ),
    "lion": _cnn(Inner(partial(_third_party, "Lion", weight_decay=0.5), 0.002)),
    "cnn-adamw": _CNN_ADAMW,
    "cnn-sgd": _CNN_SGD,
    "cnn-adamw-sorted": replace(_CNN_ADAMW, is_sorted=True),
    "cnn-sgd-sorted": replace(_CNN_SGD, is_sorted=True),
    **HELD_OUT,
    "language-model": shared(common.LANGUAGE_MODEL),
    "make-run": shared(demo.TASK),
    "resnet": _RESNET,
    "wide-resnet": replace(_RESNET, model=partial(resnet8, channels=3, width=32), steps=500),
    "vit": shared(common.CIFAR_VIT, **_CIFAR),
    "distilgpt2": shared(replace(common.DISTILGPT2, batch=4), in_turn=True),
    **UNTUNED,
}
