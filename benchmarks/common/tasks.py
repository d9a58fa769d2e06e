"""Trainings, each with the settings that its user would have for DDP.

A batch is that of all workers together, so any number of workers sees the same samples. The text
is the source of Python's standard library: losses differ a little between versions of Python.
"""

import math
import os
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import torch
from torch import Generator, Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.common import cifar, data, models

CONTEXT = 32
PRETRAINED = "distilbert/distilgpt2"
Batch = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Task:
    """A model, its data and its optimizer; `dataclasses.replace` makes variants.

    With `warm_up=None` the learning rate is constant.
    """

    model: Callable[[], nn.Module]
    draw: Callable[[int, Generator], Batch]
    held_out: Callable[[], Batch]
    inner: Callable[..., Optimizer]
    lr: float
    steps: int
    batch: int
    warm_up: float | None = 0.05

    def optimizer(self, parameters: Iterator[Tensor]) -> Optimizer:
        """Return the optimizer at the task's learning rate."""
        return self.inner(parameters, lr=self.lr)

    def schedule(self, optimizer: Optimizer) -> LambdaLR:
        """Warm up for the share `warm_up` of the steps, and follow a cosine down to 2 %."""

        def factor(step: int) -> float:
            if self.warm_up is None:
                return 1.0
            cosine = 0.51 + 0.49 * math.cos(math.pi * step / self.steps)
            return min((step + 1) / (self.warm_up * self.steps), cosine)

        return LambdaLR(optimizer, factor)

    def batches(self, seed: int, workers: int) -> Iterator[Batch]:
        """Yield the inputs and targets of each step, with one row for each worker."""
        generator = Generator().manual_seed(seed)
        for _ in range(self.steps):
            x, y = self.draw(self.batch, generator)
            yield x.unflatten(0, (workers, -1)), y.unflatten(0, (workers, -1))

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        """Return the loss on data that no worker trains on; leaves the model in eval mode."""
        pieces = zip(*(each.chunk(16) for each in self.held_out()), strict=True)
        return torch.stack([loss(model.eval()(x), y) for x, y in pieces]).mean().item()


def loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy of images or of tokens."""
    return cross_entropy(logits.flatten(0, -2), targets.flatten())


def _source(held_out: bool) -> bytes:
    """Return every tenth file, or the other nine, with single spaces for all white space.

    `PYTHON_LIBRARY` may name the library of another Python, to go on with runs that had that text.
    """
    library = Path(os.environ.get("PYTHON_LIBRARY", sysconfig.get_path("stdlib")))
    files = enumerate(sorted(library.glob("*.py")))
    chosen = [file for number, file in files if (number % 10 == 0) == held_out]
    return b" ".join(word for file in chosen for word in file.read_bytes().split())


@cache
def characters(held_out: bool) -> Tensor:
    return torch.frombuffer(bytearray(_source(held_out)), dtype=torch.uint8).clamp(max=127)


@cache
def tokens(held_out: bool) -> Tensor:
    from transformers import AutoTokenizer

    text = _source(held_out).decode(errors="ignore")
    return torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False).input_ids)


def draw_windows(text: Tensor, count: int, generator: Generator, context: int = CONTEXT) -> Batch:
    starts = torch.randint(len(text) - context - 1, (count,), generator=generator)
    windows = text.unfold(0, context + 1, 1)[starts].long()
    return windows[:, :-1], windows[:, 1:]


@cache
def _clothes() -> data.Split:
    return data.load("fashion_mnist", downsample=2)


_photos = cache(cifar.load)


def draw_images(split: data.Split, count: int, generator: Generator) -> Batch:
    chosen = torch.randint(len(split.train_y), (count,), generator=generator)
    return split.train_x[chosen], split.train_y[chosen]


def _distilgpt2() -> nn.Module:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, use_cache=False)
    model.register_forward_hook(lambda _module, _inputs, output: output.logits)
    return model.train()


LANGUAGE_MODEL = Task(
    model=partial(models.GPT, CONTEXT),
    draw=lambda count, generator: draw_windows(characters(False), count, generator),
    held_out=lambda: draw_windows(characters(True), 2048, Generator().manual_seed(0)),
    inner=partial(AdamW, betas=(0.9, 0.95), weight_decay=0.1, fused=True),
    lr=0.01,
    steps=1200,
    batch=32,
)
RESNET = Task(
    model=models.resnet8,
    draw=lambda count, generator: draw_images(_clothes(), count, generator),
    held_out=lambda: (_clothes().test_x[:4096], _clothes().test_y[:4096]),
    inner=partial(SGD, momentum=0.9, nesterov=True, weight_decay=5e-4, fused=True),
    lr=0.1,
    steps=320,
    batch=64,
)
CIFAR_RESNET = Task(
    model=partial(models.resnet8, channels=3),
    draw=lambda count, generator: draw_images(_photos(), count, generator),
    held_out=lambda: (_photos().test_x, _photos().test_y),
    inner=RESNET.inner,
    lr=0.1,
    steps=1000,
    batch=128,
)
CIFAR_VIT = replace(
    CIFAR_RESNET,
    model=partial(models.ViT, 3, 16, 10, width=80, patch=4),
    inner=partial(AdamW, betas=(0.9, 0.95), weight_decay=0.05, fused=True),
    lr=0.002,
    steps=512,
    batch=64,
)
DISTILGPT2 = Task(
    model=_distilgpt2,
    draw=lambda count, generator: draw_windows(tokens(False), count, generator, context=96),
    held_out=lambda: draw_windows(tokens(True), 64, Generator().manual_seed(0), context=96),
    inner=partial(AdamW, fused=True),
    lr=1e-4,
    steps=44,
    batch=8,
    warm_up=None,
)
