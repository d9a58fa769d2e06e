"""How far a codec moves a pretrained model from DDP's, without the chaos of a second training.

Two workers train with exact means. Each codec gets their gradients too, and its mean drives an
optimizer on a copy of the parameters, from which no gradient is ever computed. The error is the
distance of that copy from the model, over the distance that the model has moved.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate
from torch.optim import SGD, AdamW

from benchmarks.common import data, tasks
from benchmarks.common.store import Run
from consensus_opt.quantized import _columns
from consensus_opt.quantized._codec import BLOCK, row_bytes
from consensus_opt.quantized._layout import Gradient
from consensus_opt.quantized._self_check import codec_for

WORKERS = 2
CPU = torch.device("cpu")


class Variant(NamedTuple):
    """The package's codec in 4 bits, with at most one change."""

    column_scales: bool = True
    kept_levels: int | None = None
    scales_vectors: bool = True


DEFAULT = "default"
VARIANTS = {
    DEFAULT: Variant(),
    "`column_scales=False`": Variant(column_scales=False),
    **{f"residual up to {count}": Variant(kept_levels=count) for count in (1, 2, 16)},
    "vectors without scales": Variant(scales_vectors=False),
}
"""All run on a sample of the parameters, and the default also on the whole model."""


class Classifier(nn.Module):
    """A pretrained model with a new head, for small grey images."""

    def __init__(self, name: str, side: int, **options: Any) -> None:
        from transformers import AutoModelForImageClassification as Model

        super().__init__()
        self.body = Model.from_pretrained(name, num_labels=10, ignore_mismatched_sizes=True).train()
        self._side, self._options = side, options

    def forward(self, images: Tensor) -> Tensor:
        enlarged = interpolate(images, self._side, mode="bilinear").expand(-1, 3, -1, -1)
        return self.body(enlarged, **self._options).logits


@cache
def _clothes() -> data.Split:
    return data.load("fashion_mnist")


def _adamw_with_fast_head(parameters: Iterable[Tensor], lr: float) -> AdamW:
    *body, weight, bias = parameters
    return AdamW([{"params": body}, {"params": [weight, bias], "lr": 1e-3}], lr, fused=True)


_IMAGES = replace(tasks.RESNET, draw=lambda *given: tasks._images(_clothes(), *given))
TASKS = {
    "distilgpt2": replace(
        tasks.DISTILGPT2,
        model=lambda: tasks.DISTILGPT2.model().eval(),
        draw=lambda count, generator: tasks._windows(tasks._tokens(False), count, generator, 64),
        steps=40,
        batch=4,
        warm_up=0.05,
    ),
    "ViT-B": replace(
        _IMAGES,
        model=partial(Classifier, "google/vit-base-patch16-224", 48, interpolate_pos_encoding=True),
        inner=_adamw_with_fast_head,
        lr=2e-5,
        steps=60,
        batch=32,
    ),
    "ResNet-50": replace(
        _IMAGES,
        model=partial(Classifier, "microsoft/resnet-50", 64),
        inner=partial(SGD, momentum=0.9, fused=True),
        lr=0.03,
        steps=100,
    ),
}


class Link:
    """The exchange of one gradient."""

    def __init__(self, like: Tensor, variant: Variant) -> None:
        _, size, columns = Gradient.of("", like)
        run = _columns.Run(0, size, columns * (variant.scales_vectors or like.dim() > 1), 0, size)
        self._codec = codec = codec_for(4, [run], CPU, variant.column_scales)
        codec.kept_levels = variant.kept_levels or codec.kept_levels
        self._residuals = torch.zeros(WORKERS, codec.blocks, BLOCK)
        self._messages = torch.empty(WORKERS, codec.rows, row_bytes(4), dtype=torch.uint8)

    def mean(self, gradients: Iterable[Tensor], out: Tensor) -> None:
        for gradient, *state in zip(gradients, self._residuals, self._messages, strict=True):
            self._codec.encode(gradient.flatten(), *state)
        self._codec.decode(self._messages, out.view(-1))


class Follower:
    """Copies of the parameters at some `places`, which follow one variant's gradients."""

    def __init__(
        self, task: tasks.Task, parameters: list[Tensor], places: Iterable[int], variant: Variant
    ) -> None:
        self.links = {at: Link(parameters[at], variant) for at in places}
        self.copies = [
            p.detach().clone() if at in self.links else p.new_empty(0)
            for at, p in enumerate(parameters)
        ]
        for at in self.links:
            self.copies[at].grad = torch.empty_like(self.copies[at])
        self._schedule = task.schedule(task.optimizer(iter(self.copies)))

    def step(self, gradients: list[tuple[Tensor, ...]], clipped: float) -> None:
        for at, link in self.links.items():
            link.mean(gradients[at], self.copies[at].grad)
            self.copies[at].grad.mul_(clipped)
        self._schedule.optimizer.step()
        self._schedule.step()


def sample_of(parameters: list[Tensor]) -> list[int]:
    """Return the places of all vectors, and of every seventh matrix that is no huge embedding."""
    matrices = [at for at, p in enumerate(parameters) if p.dim() > 1 and p.numel() < 3e6]
    return [at for at, p in enumerate(parameters) if p.dim() < 2] + matrices[::7]


def measure(name: str, seed: int = 1) -> list[Run]:
    """Return the errors of the default on the whole model, and of each variant on a sample."""
    torch.manual_seed(seed)
    model = (task := TASKS[name]).model()
    parameters = list(model.parameters())
    start, sample = [p.detach().clone() for p in parameters], sample_of(parameters)
    followers = {
        key: Follower(task, parameters, range(len(start)) if key == DEFAULT else sample, variant)
        for key, variant in VARIANTS.items()
    }
    schedule = task.schedule(optimizer := task.optimizer(iter(parameters)))
    for inputs, targets in task.batches(seed, WORKERS):
        losses = map(tasks.loss, map(model, inputs), targets)
        gradients = [*zip(*(torch.autograd.grad(each, parameters) for each in losses), strict=True)]
        for parameter, own in zip(parameters, gradients, strict=True):
            parameter.grad = sum(own) / WORKERS
        is_clipped = isinstance(optimizer, AdamW)
        norm = nn.utils.clip_grad_norm_(parameters, 1.0).item() if is_clipped else 0.0
        for follower in followers.values():
            follower.step(gradients, 1 / max(norm, 1))
        optimizer.step()
        schedule.step()
    cases = [(DEFAULT, "all", range(len(start))), *((key, "sample", sample) for key in VARIANTS)]
    return [
        {"task": name, "variant": key, "parameters": which}
        | _errors(
            [(start[at], parameters[at].detach(), followers[key].copies[at]) for at in places]
        )
        for key, which, places in cases
    ]


def _errors(tensors: list[tuple[Tensor, Tensor, Tensor]]) -> Run:
    """Summarize parameters, each as it began, as it ended, and as its copy ended."""
    moved = torch.stack([end.dist(start) for start, end, _ in tensors])
    apart = torch.stack([end.dist(copy) for _, end, copy in tensors])
    errors, is_matrix = (
        (apart / moved).nan_to_num(),
        torch.tensor([p.dim() > 1 for p, *_ in tensors]),
    )
    found = {
        "together": apart.norm() / moved.norm(),
        "median matrix": errors[is_matrix].median(),
        "worst matrix": errors[is_matrix].max(),
        "median vector": errors[~is_matrix].median(),
    }
    return {key: round(value.item(), 4) for key, value in found.items()}
