"""Buckets for the gradients that FSDP or DeepSpeed has reduced, under ``quantized_gradients()``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import TypeAlias

import torch
from torch import Tensor

from consensus_opt.transports.quantized.exchange import Exchange
from consensus_opt.transports.quantized.layout import (
    BUCKET_VALUES,
    Gradient,
    bucket_values,
    in_buckets,
)

Named: TypeAlias = Mapping[str, Tensor]


def divide(tensors: Named) -> Iterator[list[str]]:
    """Yield the names in each bucket, in their order; a shard without values is in none."""
    gradients = [Gradient(name, each.numel()) for name, each in tensors.items() if each.numel()]
    most = min(BUCKET_VALUES, bucket_values(sum(each.size for each in gradients)))
    for _, of_one_dtype in groupby(gradients, lambda each: tensors[each.name].dtype):
        for bucket in in_buckets(of_one_dtype, most):
            yield [each.name for each in bucket]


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
