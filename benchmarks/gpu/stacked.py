"""Simulated workers on one GPU: each parameter gets a first axis, with a row for each worker."""

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.gpu.text import CLIP
from consensus_opt import Method, StackedTransport
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient


def stack(model: nn.Module, workers: int) -> None:
    """Give a GPT a copy of its weights for each worker; each takes the next part of a batch."""
    forwards = {nn.Linear: _linear, nn.LayerNorm: _layer_norm, nn.Embedding: _embedding}
    for module in model.modules():
        for name, own in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(torch.stack([own.detach()] * workers)))
        if type(module) in forwards:
            module.forward = partial(forwards[type(module)], module)


def _linear(module: nn.Linear, x: Tensor) -> Tensor:
    rows, weight = x.reshape(len(module.weight), -1, x.shape[-1]), module.weight.mT
    y = rows @ weight if module.bias is None else torch.baddbmm(module.bias[:, None], rows, weight)
    return y.view(*x.shape[:-1], -1)


def _layer_norm(module: nn.LayerNorm, x: Tensor) -> Tensor:
    rows = F.layer_norm(x, x.shape[-1:]).view(len(module.weight), -1, x.shape[-1])
    return torch.addcmul(module.bias[:, None], rows, module.weight[:, None]).view_as(x)


def _embedding(module: nn.Embedding, tokens: Tensor) -> Tensor:
    workers, words, _ = module.weight.shape
    firsts = words * torch.arange(workers, device=tokens.device)[:, None]
    places = (tokens.reshape(workers, -1) + firsts).view_as(tokens)
    return F.embedding(places, module.weight.flatten(0, 1))


class Workers:
    """Workers that never communicate; a single one that takes the whole batch is what DDP computes.

    Attributes:
        bytes_sent: What one worker has sent.
    """

    bytes_sent = 0.0

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self.weights = weights
        self.count = len(weights[0])

    def training_pass(self) -> AbstractContextManager[None]:
        return nullcontext()

    def average(self, gradients: Tensor) -> None:
        """Exchange the gradients, which have a row for each worker."""

    def after_backward(self) -> None:
        """Exchange the gradients, and then clip those of each worker."""
        flat = torch.cat([each.grad.flatten(1) for each in self.weights], 1)
        self.average(flat)
        flat *= (CLIP / flat.norm(dim=1, keepdim=True)).clamp_(max=1)
        parts = flat.split([each[0].numel() for each in self.weights], 1)
        for each, part in zip(self.weights, parts, strict=True):
            each.grad.flatten(1).copy_(part)

    def after_step(self, steps_left: int) -> None:
        """Exchange the weights."""


class Identical(Workers):
    """Workers that average their gradients through the package's exchange."""

    def __init__(self, weights: Sequence[Tensor], method: Method) -> None:
        super().__init__(weights)
        self._exchange = exchange_for(method)
        self._exchange.connect(StackedTransport(self.count))
        self._gradients = [Gradient.of(str(i), each[0]) for i, each in enumerate(weights)]

    def training_pass(self) -> AbstractContextManager[None]:
        return self._exchange.look_ahead()

    def average(self, gradients: Tensor) -> None:
        self._exchange.start(gradients, self._gradients, self.weights).wait()
        self._exchange.end_pass()
        self.bytes_sent = self._exchange.bytes_sent / self.count


class SparseLoCo(Workers):
    """The rule of Sarfi et al. (arXiv 2508.15706), for all workers at once.

    After `period` local steps, a worker adds its move to a buffer, and sends all others the largest
    values of each tile of that buffer in 2 bits. Their places are charged at their entropy. As in
    `benchmarks.race.sparseloco`, a value is averaged over the workers that have sent it.
    """

    SIDE, DECAY = 64, 0.95

    def __init__(self, weights: Sequence[Tensor], period: int, density: float, rate: float) -> None:
        super().__init__(weights)
        self._period, self._density, self._rate = period, density, rate
        self._shared = [each[0].detach().clone() for each in weights]
        self._buffers = [torch.zeros_like(each) for each in weights]

    @torch.no_grad()
    def after_step(self, steps_left: int) -> None:
        if steps_left % self._period:
            return
        for own, shared, buffer in zip(self.weights, self._shared, self._buffers, strict=True):
            sent = self._largest(buffer.mul_(self.DECAY).add_(shared - own))
            buffer -= sent
            shared -= self._rate * sent.sum(0) / (sent != 0).sum(0).clamp_(min=1)
            own.copy_(shared)

    def _largest(self, buffer: Tensor) -> Tensor:
        """Return what the workers' messages stand for, and count their bytes."""
        matrices = buffer.view(self.count, -1, buffer.shape[-1])
        height, width = (math.gcd(each, self.SIDE) for each in matrices.shape[1:])
        grid = matrices.unflatten(2, (-1, width)).unflatten(1, (-1, height)).transpose(2, 3)
        tiles = grid.reshape(self.count, -1, height * width)
        kept = max(1, round(self._density * height * width))
        places = tiles.abs().topk(kept, sorted=False).indices
        values = _in_two_bits(tiles.gather(2, places).flatten(1)).view_as(places)
        bits = math.log2(math.comb(height * width, kept)) + 2 * kept
        self.bytes_sent += (self.count - 1) * tiles.shape[1] * bits / 8
        sparse = torch.zeros_like(tiles).scatter_(2, places, values)
        return sparse.view(grid.shape).transpose(2, 3).reshape(buffer.shape)


def _in_two_bits(values: Tensor) -> Tensor:
    """Divide each row into four classes by sign and size, and give each value its class's mean."""
    sizes = values.abs()
    classes = 2 * (values > 0) + (sizes > sizes.mean(1, keepdim=True))
    members = classes[:, None] == torch.arange(4, device=values.device)[:, None]
    means = (values[:, None] * members).sum(2) / members.sum(2).clamp_(min=1)
    return means.gather(1, classes)
