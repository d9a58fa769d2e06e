"""Reads a sample of the parameters, from which streamed methods measure the workers."""

from functools import cache

import torch
from torch import Tensor

from consensus_opt.compression.parameters.model import Runs
from consensus_opt.transports.buckets import Buckets

MASKED = 1e4
"""Values from this size on are masks, beside which fp32 could not resolve a distance."""


class Sample:
    """Some runs of the parameters, each value times its weight; masks count as 0.

    ``weights`` are in fp32, on the parameters' device. Those beyond the runs are 0, and pad them.
    """

    def __init__(self, x: Buckets, runs: Runs, weights: Tensor) -> None:
        self._x = x
        self._weights = weights
        self._views = [x.rows[i].narrow(-1, start, length) for i, start, length in runs]
        padding = len(weights) - sum(length for _, _, length in runs)
        dtype = next((row.dtype for row in x.rows), torch.float32)
        self._views.append(torch.zeros(*x.batch, padding, dtype=dtype, device=x.device))
        self._is_on_one_device = all(row.device == x.device for row in x.rows)

    def read(self) -> Tensor:
        """Return the values in fp32, shape ``batch + (k,)``."""
        device = self._x.device
        views = self._views if self._is_on_one_device else [v.to(device) for v in self._views]
        return weighted(torch.cat(views, -1).float(), self._weights)


def weighted(values: Tensor, weights: Tensor, masks: Tensor | None = None) -> Tensor:
    """Return ``values * weights``, and 0 where ``masks``, by default the values, hold a mask."""
    sizes = (values if masks is None else masks).abs()
    if sizes.is_cpu and sizes.numel() and float(sizes.max()) < MASKED:  # where() is slow there
        return values * weights
    return values.where(sizes < MASKED, _zero(values.device)).mul_(weights)


@cache
def _zero(device: torch.device) -> Tensor:
    return torch.zeros((), dtype=torch.float32, device=device)  # a number would take a launch
