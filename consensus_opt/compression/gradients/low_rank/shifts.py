"""Subtracts a worker's offsets from its weights for a training pass, and restores the weights."""

from collections.abc import Sequence
from contextlib import ExitStack

import torch
from torch import Tensor


class Shifts:
    """Subtracts and restores in plain torch, for weights of one dtype on this device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def subtract(
        self, weights: Sequence[Tensor], offsets: Sequence[Tensor | None], undo: ExitStack
    ) -> Tensor:
        """Shift the weights that have an offset until ``undo`` is closed.

        Return a flat copy of all the weights as they were.
        """
        sizes = [weight.numel() for weight in weights]
        flat = weights[0].new_empty(sum(sizes), device=self._device)
        parts = flat.split_with_sizes(sizes)
        copies = [part.view(weight.shape) for part, weight in zip(parts, weights, strict=True)]
        torch._foreach_copy_(copies, list(weights))
        moved = [
            (weight, copy, offset.view(weight.shape))
            for weight, copy, offset in zip(weights, copies, offsets, strict=True)
            if offset is not None
        ]
        if moved:
            shifted, saved, subtracted = zip(*moved, strict=True)
            undo.callback(torch._foreach_copy_, shifted, saved)
            torch._foreach_sub_(shifted, subtracted)
        return flat
