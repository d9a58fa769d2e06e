"""Averages the gradients of backward passes that a CUDA graph replays without our hook.

A graph that was captured under local steps sends no gradient to other workers, and its replays run
no Python. So if the job then changes to identical workers, ``step()`` has to send the gradients.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.quantized._comparison import Comparison
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient

_BUCKET_BYTES = 32 << 20


class Replays:
    """Stands in for the hook in each step in which that has given the exchange no bucket."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._comparison = Comparison(exchange)
        self._buckets = exchange.count

    @torch.no_grad()
    def before_update(self, parameters: Mapping[str, Tensor]) -> None:
        """Average the gradients of these named parameters, unless that was done; collective."""
        exchange = self._exchange
        if exchange.count == self._buckets and not exchange.is_captured:
            found = {name: p.grad for name, p in parameters.items() if p.grad is not None}
            for bucket in fill(found, _BUCKET_BYTES):
                self._average({name: found[name] for name in bucket})
            self._comparison.start([parameters[name] for name in found]).wait()
        self._buckets = exchange.count

    def _average(self, gradients: Mapping[str, Tensor]) -> None:
        """The graph writes to these very tensors, so the mean is copied into them."""
        flat = torch.cat([each.flatten() for each in gradients.values()])
        sizes = [each.numel() for each in gradients.values()]
        means = dict(zip(gradients, flat.split_with_sizes(sizes), strict=True))
        shaped = {name: mean.view(gradients[name].shape) for name, mean in means.items()}
        self._exchange.start(flat, [Gradient.of(*each) for each in shaped.items()]).wait()
        for name, mean in shaped.items():
            gradients[name].copy_(mean)
