"""How far a codec moves a pretrained model from DDP's, without the chaos of a second training.

Two workers train with exact means. Each codec gets their gradients too, and its mean drives an
optimizer on a copy of the parameters, from which no gradient is ever computed. The error is the
distance of that copy from the model, over the distance that the model has moved.
"""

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
from consensus_opt.compression.gradients import columns as _columns
from consensus_opt.compression.gradients.codec import BLOCK, row_bytes
from consensus_opt.compression.gradients.self_check import codec_for
from consensus_opt.gradient_sync.layout import Gradient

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
    "without column scales": Variant(column_scales=False),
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
        self._side = side
        self._options = options

    def forward(self, images: Tensor) -> Tensor:
        enlarged = interpolate(images, self._side, mode="bilinear").expand(-1, 3, -1, -1)
        return self.body(enlarged, **self._options).logits


@cache
def _clothes() -> data.Split:
    return data.load("fashion_mnist")


def _adamw_with_fast_head(parameters: Iterable[Tensor], lr: float) -> AdamW:
    *body, weight, bias = parameters
    return AdamW([{"params": body}, {"params": [weight, bias], "lr": 1e-3}], lr, fused=True)


_IMAGES = replace(tasks.RESNET, draw=lambda *given: tasks.draw_images(_clothes(), *given))
TASKS = {
    "distilgpt2": replace(
        tasks.DISTILGPT2,
        model=lambda: tasks.DISTILGPT2.model().eval(),
        draw=lambda count, generator: tasks.draw_windows(tasks.tokens(False), count, generator, 64),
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
    """Averages one gradient over the workers through a codec, and keeps their residuals."""

    def __init__(self, like: Tensor, variant: Variant) -> None:
        _, size, columns = Gradient.of("", like)
        if like.dim() < 2 and not variant.scales_vectors:
            columns = 0
        run = _columns.Run(0, size, columns, 0, size)
        codec = codec_for(4, [run], CPU, variant.column_scales)
        codec.kept_levels = variant.kept_levels or codec.kept_levels
        self._codec = codec
        self._residuals = torch.zeros(WORKERS, codec.blocks, BLOCK)
        self._messages = torch.empty(WORKERS, codec.rows, row_bytes(4), dtype=torch.uint8)

    def mean(self, gradients: Iterable[Tensor], out: Tensor) -> None:
        for gradient, residual, message in zip(
            gradients, self._residuals, self._messages, strict=True
        ):
            self._codec.encode(gradient.flatten(), residual, message)
        self._codec.decode(self._messages, out.view(-1))


class Follower:
    """Trains copies of some parameters with the mean gradients that one variant decodes.

    `places` are their indices. Empty tensors stand for the others, so that the task's optimizer
    forms its usual parameter groups.
    """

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

    def step(self, gradients: list[tuple[Tensor, ...]], clip_factor: float) -> None:
        for at, link in self.links.items():
            link.mean(gradients[at], self.copies[at].grad)
            self.copies[at].grad.mul_(clip_factor)
        self._schedule.optimizer.step()
        self._schedule.step()


def sample_of(parameters: list[Tensor]) -> list[int]:
    """Return the places of all vectors, and of every seventh matrix that is no huge embedding."""
    matrices = [at for at, p in enumerate(parameters) if p.dim() > 1 and p.numel() < 3e6]
    return [at for at, p in enumerate(parameters) if p.dim() < 2] + matrices[::7]


def measure(name: str, seed: int = 1) -> list[Run]:
    """Return the errors of the default on the whole model, and of each variant on a sample."""
    torch.manual_seed(seed)
    task = TASKS[name]
    model = task.model()
    parameters = list(model.parameters())
    start = [p.detach().clone() for p in parameters]
    sample = sample_of(parameters)
    followers = {
        key: Follower(task, parameters, range(len(start)) if key == DEFAULT else sample, variant)
        for key, variant in VARIANTS.items()
    }
    _train(task, model, list(followers.values()), seed)

    def compare(variant: str, which: str, places: Iterable[int]) -> Run:
        copies = followers[variant].copies
        outcomes = [_Outcome(start[at], parameters[at].detach(), copies[at]) for at in places]
        return {"task": name, "variant": variant, "parameters": which} | _errors(outcomes)

    whole = compare(DEFAULT, "all", range(len(parameters)))
    return [whole, *(compare(variant, "sample", sample) for variant in VARIANTS)]


def _train(task: tasks.Task, model: nn.Module, followers: list[Follower], seed: int) -> None:
    """Train the model with exact means, and pass the workers' gradients to the followers."""
    parameters = list(model.parameters())
    optimizer = task.optimizer(iter(parameters))
    schedule = task.schedule(optimizer)
    for inputs, targets in task.batches(seed, WORKERS):
        losses = map(tasks.loss, map(model, inputs), targets, strict=True)
        by_worker = [torch.autograd.grad(loss, parameters) for loss in losses]
        by_parameter = list(zip(*by_worker, strict=True))
        for parameter, gradients in zip(parameters, by_parameter, strict=True):
            parameter.grad = sum(gradients) / WORKERS
        clip_factor = 1.0
        if isinstance(optimizer, AdamW):
            norm = nn.utils.clip_grad_norm_(parameters, 1.0).item()
            clip_factor = 1 / max(norm, 1)
        for follower in followers:
            follower.step(by_parameter, clip_factor)
        optimizer.step()
        schedule.step()


class _Outcome(NamedTuple):
    """A parameter before and after the training, and a follower's copy after it."""

    start: Tensor
    end: Tensor
    copy: Tensor


def _errors(outcomes: list[_Outcome]) -> Run:
    """Return how far the copies end from the parameters, relative to how far those have moved."""
    moved = torch.stack([each.end.dist(each.start) for each in outcomes])
    apart = torch.stack([each.end.dist(each.copy) for each in outcomes])
    errors = (apart / moved).nan_to_num()
    is_matrix = torch.tensor([each.start.dim() > 1 for each in outcomes])
    found = {
        "together": apart.norm() / moved.norm(),
        "median matrix": errors[is_matrix].median(),
        "worst matrix": errors[is_matrix].max(),
        "median vector": errors[~is_matrix].median(),
    }
    return {key: round(value.item(), 4) for key, value in found.items()}
