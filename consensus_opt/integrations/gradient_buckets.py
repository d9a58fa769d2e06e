"""Buckets for the gradients that FSDP or DeepSpeed has reduced, under ``quantized_gradients()``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TypeAlias

import torch
from torch import Tensor

from consensus_opt.transports.quantized.exchange import Exchange
from consensus_opt.transports.quantized.layout import Gradient

Named: TypeAlias = Mapping[str, Tensor]

BUCKET_VALUES = 1 << 20
"""A bucket ends when it has this many values, which make a message of half a megabyte in 4 bits."""


def divide(tensors: Named) -> Iterator[list[str]]:
    """Yield the names in each bucket, in their order; a shard without values is in none."""
    names: list[str] = []
    values = 0
    for name, tensor in tensors.items():
        if not tensor.numel():
            continue
        if names and (values >= BUCKET_VALUES or tensor.dtype != tensors[names[0]].dtype):
            yield names
            names, values = [], 0
        names.append(name)
        values += tensor.numel()
    if names:
        yield names


class Bucket:
    """A copy of some gradients, whose exchange starts when it is made."""

    @torch.no_grad()
    def __init__(self, exchange: Exchange, gradients: Named) -> None:
        self._gradients = [Gradient(name, each.numel()) for name, each in gradients.items()]
        self._flat = torch.cat([each.reshape(-1) for each in gradients.values()])
        self._pending = exchange.start(self._flat, self._gradients)

    @torch.no_grad()
    def finish(self, gradients: Named) -> None:
        """Wait for the mean, and write it to those of its gradients that are given."""
        self._pending.wait()
        means = torch.split(self._flat, [size for _, size in self._gradients])
        for (name, _), mean in zip(self._gradients, means, strict=True):
            if name in gradients:
                gradients[name].copy_(mean.view_as(gradients[name]))
