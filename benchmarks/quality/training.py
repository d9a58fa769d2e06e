"""What a training consists of, and its loop: for stacked workers, for a real rank, and for DDP."""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

import torch
from torch import Generator, Tensor, nn
from torch.func import functional_call, vmap
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.common import tasks
from benchmarks.common.tasks import Batch
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient


def cosine(progress: float) -> float:
    return 0.51 + 0.49 * math.cos(math.pi * progress)


def linear(progress: float) -> float:
    return 1 - progress


def constant(_progress: float) -> float:
    return 1.0


@dataclass(frozen=True)
class Inner:
    """An optimizer, for the parameters whose names begin with the pattern `names`.

    Stacked workers get the one that `stacked` makes; an elementwise optimizer needs none.
    """

    make: Callable[..., Optimizer]
    lr: float
    stacked: Callable[..., Optimizer] | None = None
    names: str = ""


@dataclass(frozen=True)
class Training:
    """A model, its data, and the settings that its user has for DDP.

    Attributes:
        draw: Gives a batch from a number of slices of the data, its size and a generator.
        batch: The samples of all workers together.
        stages: So often the steps are taken, each time with a new optimizer and a lower rate.
        warm_up: The share of the steps in which the rate rises.
        clip: The largest norm of a worker's gradient.
        ema: The decay of a moving average of the first worker's weights, which is evaluated.
        is_sorted: Each worker draws from a slice of its own.
        has_batch_norm: So DDP's model depends on how the batch is divided.
        in_turn: Workers compute one after the other, where `vmap` is no faster.
        has_classes: The accuracy is measured too.
    """

    model: Callable[[], nn.Module]
    draw: Callable[[int, int, Generator], Batch]
    held_out: Callable[[], Batch]
    optimizers: Sequence[Inner]
    steps: int
    batch: int
    loss: Callable[[Tensor, Tensor], Tensor] = tasks.loss
    decay: Callable[[float], float] = cosine
    stages: int = 1
    warm_up: float = 0.05
    clip: float | None = None
    ema: float | None = None
    is_sorted: bool = False
    has_batch_norm: bool = False
    in_turn: bool = False
    has_classes: bool = False
    needs_cifar: bool = False

    def times(self, factor: float) -> Training:
        """Return the training with this multiple of its learning rates."""
        optimizers = [replace(each, lr=factor * each.lr) for each in self.optimizers]
        return replace(self, optimizers=optimizers)

    def in_stages(self) -> list[Training]:
        """Return a training for each stage; each goes on with the model of the one before."""
        model = self.model()
        each = replace(self, model=lambda: model, stages=1)
        return [each.times(1 / stage) for stage in range(1, self.stages + 1)]

    def rate(self, step: int) -> float:
        """Return the factor on the learning rates."""
        rising = (step + 1) / (self.warm_up * self.steps) if self.warm_up else 1
        return min(rising, self.decay(step / self.steps))

    def batches(self, seed: int, workers: int) -> Iterator[Batch]:
        """Yield the samples of each step: first those of worker 0, and so on."""
        generator = Generator().manual_seed(seed)
        for _ in range(self.steps):
            yield self.draw(workers if self.is_sorted else 1, self.batch, generator)


class Single:
    """One model, as on a real rank. With the whole batch it is DDP."""

    def __init__(self, training: Training, model: nn.Module) -> None:
        self.training, self.model = training, model
        self.parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self.ema = {k: p.detach().clone() for k, p in self.parameters.items() if training.ema}

    def optimizers(self) -> list[Optimizer]:
        return [self._optimizer(each) for each in self.training.optimizers]

    def _optimizer(self, inner: Inner) -> Optimizer:
        return inner.make(self._named(inner.names), lr=inner.lr)

    def _named(self, pattern: str) -> list[Tensor]:
        return [each for name, each in self.parameters.items() if re.match(pattern, name)]

    def backward(self, x: Tensor, y: Tensor) -> None:
        """Set the clipped gradients of a batch."""
        self.model.zero_grad()
        self.training.loss(self.model(x), y).backward()
        if self.training.clip:
            nn.utils.clip_grad_norm_(self.parameters.values(), self.training.clip)

    def update_ema(self) -> None:
        for name, average in self.ema.items():
            average.lerp_(self._first(name), 1 - self.training.ema)

    def _first(self, name: str) -> Tensor:
        return self.parameters[name].detach()

    def result(self) -> nn.Module:
        """Return the model to evaluate: the first worker's, or its moving average."""
        weights = self.ema or {name: self._first(name) for name in self.parameters}
        self.model.load_state_dict(weights, strict=False)
        return self.model


class Stacked(Single):
    """n workers, who are the first dimension of each parameter and buffer.

    With `as_ddp` all get the mean of their gradients. If `exchange` is set, it forms that mean.
    """

    exchange: Exchange | None = None

    def __init__(self, training: Training, model: nn.Module, n: int, as_ddp: bool = False) -> None:
        super().__init__(training, model)
        self.n, self.as_ddp = n, as_ddp
        self.parameters = {k: nn.Parameter(self._copies(p)) for k, p in self.parameters.items()}
        self.buffers = {name: self._copies(each) for name, each in model.named_buffers()}

    def _copies(self, tensor: Tensor) -> Tensor:
        return torch.stack([tensor.detach()] * self.n)

    def _optimizer(self, inner: Inner) -> Optimizer:
        return (inner.stacked or inner.make)(self._named(inner.names), lr=inner.lr)

    def backward(self, x: Tensor, y: Tensor) -> None:
        parameters = list(self.parameters.values())
        for each in parameters:
            each.grad = None
        compute = self._in_turn if self.training.in_turn else self._at_once
        with self.exchange.look_ahead() if self.exchange else nullcontext():
            gradients = compute(x.unflatten(0, (self.n, -1)), y.unflatten(0, (self.n, -1)))
        rows = [each.view(self.n, -1) for each in gradients]
        for each in rows if self.as_ddp else ():
            each[:] = each.mean(0)
        if self.exchange:
            bucket = torch.cat(rows, 1)
            layout = [Gradient.of(name, p[0]) for name, p in self.parameters.items()]
            self.exchange.start(bucket, layout, parameters).wait()
            self.exchange.end_pass()
            torch._foreach_copy_(rows, bucket.split([each.size for each in layout], 1))
        if self.training.clip:
            norms = torch.stack([each.norm(dim=1) for each in rows]).norm(dim=0)
            scales = (self.training.clip / norms).clamp(max=1)[:, None]
            for each in rows:
                each.mul_(scales)
        for each, gradient in zip(parameters, gradients, strict=True):
            each.grad = gradient

    def _loss(self, tensors: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return self.training.loss(functional_call(self.model, tensors, (x,)), y)

    def _at_once(self, x: Tensor, y: Tensor) -> list[Tensor]:
        losses = vmap(self._loss)(self.parameters | self.buffers, x, y)
        gradients = torch.autograd.grad(losses.sum(), list(self.parameters.values()))
        return [each.contiguous() for each in gradients]

    def _in_turn(self, x: Tensor, y: Tensor) -> list[Tensor]:
        gradients = [torch.empty_like(each) for each in self.parameters.values()]
        for m in range(self.n):
            own = {k: each.detach()[m].requires_grad_() for k, each in self.parameters.items()}
            loss = self._loss(own | {k: each[m] for k, each in self.buffers.items()}, x[m], y[m])
            found = torch.autograd.grad(loss, list(own.values()))
            for of_all, gradient in zip(gradients, found, strict=True):
                of_all[m] = gradient
        return gradients

    def _first(self, name: str) -> Tensor:
        return self.parameters[name].detach()[0]

    def result(self) -> nn.Module:
        """Return that model with the mean of all workers' buffers."""
        for name, each in self.buffers.items():
            self.model.get_buffer(name).copy_(each.double().mean(0))
        return super().result()


def fit(
    workers: Single, optimizers: Sequence[Optimizer], batches: Iterator[Batch]
) -> Iterator[int]:
    """Train, and yield the number of each step, from 1, before it is taken."""
    schedulers = [LambdaLR(each, workers.training.rate) for each in optimizers]
    for step, (x, y) in enumerate(batches, start=1):
        yield step
        workers.backward(x, y)
        for each in (*optimizers, *schedulers):
            each.step()
        workers.update_ema()


@torch.no_grad()
def score(training: Training, model: nn.Module) -> dict[str, float]:
    """Return the held-out loss, and the accuracy in percent if there is one."""
    x, y = training.held_out()
    loss, right = 0.0, 0
    for inputs, targets in zip(x.chunk(16), y.chunk(16), strict=True):
        outputs = model.eval()(inputs)
        loss += training.loss(outputs, targets).item() * len(targets) / len(y)
        right += int((outputs.argmax(-1) == targets).sum()) if training.has_classes else 0
    accuracy = {"accuracy": round(100 * right / y.numel(), 2)} if training.has_classes else {}
    return {"loss": round(loss, 4), **accuracy}
