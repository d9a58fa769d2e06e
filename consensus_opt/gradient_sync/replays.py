"""Averages the gradients of backward passes that a CUDA graph replays without our hook.

A graph that was captured under local steps sends no gradient to other workers, and its replays run
no Python. So if the job then changes to identical workers, ``step()`` has to send the gradients.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from consensus_opt.gradient_sync.buckets import divide, start_bucket
from consensus_opt.gradient_sync.comparison import Comparison
from consensus_opt.gradient_sync.exchange import Exchange


class Replays:
    """Averages the gradients before an update, if the hook has sent no bucket in that step."""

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
            for names in divide(found):
                gradients = {name: found[name] for name in names}
                # The graph writes to these very tensors, so the mean is copied into them.
                start_bucket(exchange, gradients).finish([*gradients.values()])
            self._comparison.start([parameters[name] for name in found]).wait()
        self._buckets = exchange.count
