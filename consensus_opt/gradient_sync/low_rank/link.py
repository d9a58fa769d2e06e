"""The budget of ``max_bytes="link"``: what the link carries during a backward pass."""

import time
from collections.abc import Callable

import torch
from torch import Tensor

_HIDING = 0.5
"""The share of a step's computation behind which messages travel: most of the backward pass."""
_FIRST_BYTES, _MOST_BYTES = 1 << 14, 1 << 22
_ENOUGH_SECONDS = 0.02
_DECISIONS_PER_PROBE = 16


class LinkBudget:
    """Measures the link from time to time. All ranks make the same calls, and get one result.

    Args:
        across: All-gathers values on the host between the workers.
        of_all_ranks: All-gathers them between all ranks that have to agree.
    """

    def __init__(
        self, across: Callable[[Tensor], Tensor], of_all_ranks: Callable[[Tensor], Tensor]
    ) -> None:
        self._across = across
        self._of_all_ranks = of_all_ranks
        self._decisions = 0
        self._bandwidth = 0.0

    def hidden_bytes(self, workers: int, step_seconds: float) -> float:
        """Return what a rank can send in a step that computes for so long; collective."""
        if self._decisions % _DECISIONS_PER_PROBE == 0:
            self._bandwidth = (workers - 1) * self._probe()
        self._decisions += 1
        return _HIDING * float(self._agreed(step_seconds).max()) * self._bandwidth

    def _probe(self) -> float:
        """Return the bytes per second that reach each other worker."""
        empty = min(self._seconds(4), self._seconds(4))
        size = _FIRST_BYTES
        while (taken := self._seconds(size)) < _ENOUGH_SECONDS + empty and size < _MOST_BYTES:
            size *= 4
        taken = min(taken, self._seconds(size))  # a second one tells a slow link from a hiccup
        return size / max(taken - empty, taken / 4)

    def _seconds(self, size: int) -> float:
        """Time a message. An early rank also waits for the late ones, so the least time counts."""
        begun = time.perf_counter()
        self._across(torch.zeros(size // 4, dtype=torch.float32, device="cpu"))
        return float(self._agreed(time.perf_counter() - begun).min())

    def _agreed(self, seconds: float) -> Tensor:
        return self._of_all_ranks(torch.tensor([[seconds]], dtype=torch.float32, device="cpu"))
