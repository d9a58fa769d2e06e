"""Weights that a script writes into the model of a DeepSpeed engine, for example through ``.data``.

Under DeepSpeed alone the model computes with them until the next step, which goes on from the
master weights. Scripts evaluate an exponential moving average that way. The mean model is formed of
the masters, so these take the written values for as long as it is in place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

Writes = list[tuple[Tensor, Tensor, Tensor]]
"""For each master: its data, a mask of the written places, and their values."""


class WrittenWeights:
    """Finds where the model's weights are not the rounded masters.

    Args:
        optimizer: The engine's optimizer; a plain one has no masters, and nothing is found.
        masters: Returns the master weights of this rank.
    """

    def __init__(self, optimizer: Any, masters: Callable[[], list[Tensor]]) -> None:
        self._copy_to_masters: Any = getattr(optimizer, "refresh_fp32_params", None)
        self._masters = masters if self._copy_to_masters else list
        self._marks: list[Tensor] = []

    def mark(self) -> None:
        """Note that weights were just made from the masters; it does not wait for the device."""
        self._marks = [master.data.sum() for master in self._masters()]

    @torch.inference_mode(False)
    def find(self, dtype: torch.dtype) -> Writes:
        """Return the writes to weights of this dtype; none where the script wrote masters too."""
        masters, found = [master.data for master in self._masters()], []
        if not masters or not all(map(torch.equal, self._marks, map(torch.sum, masters))):
            return []
        before = [master.clone() for master in masters]
        self._copy_to_masters()
        for master, own in zip(masters, before, strict=True):
            if (differs := master.to(dtype) != own.to(dtype)).any():
                found.append((master, differs, master.clone()))
            master.copy_(own)
        return found

    @contextmanager
    def in_masters(self, writes: Writes, keep: bool) -> Iterator[None]:
        """Put the writes into the masters; without ``keep``, for the time of the block."""
        _swap(writes)
        try:
            yield
        finally:
            if writes and not keep:
                _swap(writes)
                self.mark()


def _swap(writes: Writes) -> None:
    for master, places, values in writes:
        mixed = torch.where(places, values, master)
        values.copy_(master)
        master.copy_(mixed)
