"""The budget of ``max_bytes="link"``: what the link carries during a backward pass."""

import torch

from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.link import probe_of
from consensus_opt.transports.transport import SoloTransport

_HIDING = 0.5
"""The share of a step's computation that messages can overlap: most of the backward pass."""
_MOST_BYTES = 1 << 22
_DECISIONS_PER_PROBE = 16


class LinkBudget:
    """Measures the link from time to time. Each shard of a worker does so for its own matrices."""

    def __init__(self, exchange: Exchange, device: torch.device) -> None:
        self._exchange = exchange
        self._device = device
        self._decisions = 0
        self._bandwidth = 0.0

    def hidden_bytes(self) -> float:
        """Return the bytes that the link carries while a step computes; collective.

        They are the budget of all ranks of a node that hold this shard of the model.
        """
        exchange = self._exchange
        probe = probe_of(exchange, SoloTransport(), self._device)
        with exchange.waiting(torch.device("cpu")):
            if self._decisions % _DECISIONS_PER_PROBE == 0:
                self._bandwidth = probe.measure(_MOST_BYTES).bandwidth
            (step_seconds,) = probe.largest([exchange.checker.timer.busy])
        self._decisions += 1
        return _HIDING * step_seconds * self._bandwidth
