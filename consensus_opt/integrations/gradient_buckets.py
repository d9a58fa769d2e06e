"""Buckets for the gradients that FSDP or DeepSpeed has reduced, under ``quantized_gradients()``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TypeAlias

import torch
from torch import Tensor

from consensus_opt.transports.quantized.exchange import Exchange
from consensus_opt.transports.quantized.layout import Gradient, bucket_values

Named: TypeAlias = Mapping[str, Tensor]

BUCKET_VALUES = 25 << 18
"""The most values in a bucket of several gradients. As under DDP, they take 25 MB in fp32."""


def divide(tensors: Named) -> Iterator[list[str]]:
    """Yield the names in each bucket, in their order; a shard without values is in none."""
    names: list[str] = []
    values = 0
    most = min(BUCKET_VALUES, bucket_values(sum(each.numel() for each in tensors.values())))
    for name, tensor in tensors.items():
        if not tensor.numel():
            continue
        is_full = values + tensor.numel() > most
        if names and (is_full or tensor.dtype != tensors[names[0]].dtype):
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
