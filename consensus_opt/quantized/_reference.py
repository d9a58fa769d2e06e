"""``quantized_gradients()`` for one gradient, in plain arithmetic, without messages or shards."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.quantized._codec import BLOCK


def quantize(values: Tensor, residual: Tensor, bits: int) -> Tensor:
    """Return finite values as their receivers decode them, and update the residual in place."""
    levels = 2 ** (bits - 1) - 1
    blocks, dropped = values.view(-1, BLOCK), residual.view(-1, BLOCK)
    exact = blocks.abs().amax(1, keepdim=True) / torch.tensor([[float(levels)]])
    nearest = exact.bfloat16()
    above = nearest.nextafter(torch.full_like(nearest, torch.inf))
    scale = torch.where(nearest < exact, above, nearest).float()
    wanted = blocks / scale + (dropped / scale).clamp(-1, 1)
    codes = wanted.round().clamp(-levels, levels)
    dropped.copy_(torch.where(blocks == 0, dropped, (wanted - codes) * scale))
    return torch.where(blocks == 0, 0.0, codes * scale).flatten()


class Reference:
    """The mean of one gradient over ``nodes`` nodes, step after step."""

    def __init__(self, size: int, nodes: int, bits: int) -> None:
        self._bits = bits
        self._padding = -size % BLOCK
        *self._residuals, self._of_mean = torch.zeros(nodes + 1, size + self._padding)

    def mean(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return what all ranks hold, given each node's own mean gradient."""
        sent = [
            quantize(pad(gradient.flatten(), (0, self._padding)), residual, self._bits)
            for gradient, residual in zip(gradients, self._residuals, strict=True)
        ]
        mean = sum(sent[1:], sent[0]) * (1 / len(sent))
        if len(sent) > 2:  # the owner of each slice sends its mean on
            mean = quantize(mean, self._of_mean, self._bits)
        return mean[: gradients[0].numel()].view_as(gradients[0])
