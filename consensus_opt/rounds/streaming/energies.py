"""A worker's mean squared update ("energy") in each part of the model, as a header carries it.

Each of these numbers is estimated from the meter's sample. Its power of two takes six bits, and
an fp32 value holds four of these exactly.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from consensus_opt.methods.tuning import ALLOCATED_PARTS
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.compressors.model import Probe, part_edges

_LEVELS = 64
_SMALLEST = -62
"""The exponent of level 0, at which no update is measured any more."""
_DIGITS = _LEVELS ** np.arange(4)
WIDTH = ALLOCATED_PARTS // len(_DIGITS)


class Packer:
    """Packs the energies of a sample whose values have these weights."""

    def __init__(self, weights: Sequence[float]) -> None:
        self._squared_weights = np.square(weights)
        self._places: NDArray[Any] | None = None

    def pack(self, change: NDArray[Any], probe: Probe) -> NDArray[Any]:
        """Return the packed energies of a change, shape ``batch + (WIDTH,)``; 0 if it is empty."""
        *batch, length = change.shape
        if not length or probe.places is None:
            return np.zeros((*batch, WIDTH))
        if probe.places is not self._places:
            self._places = probe.places
            edges = part_edges(probe.blocks, probe.group, ALLOCATED_PARTS)
            self._parts = np.searchsorted(edges, probe.places, side="right") - 1
            self._sizes = self._by_part(self._squared_weights).clip(min=1)
        squares = np.square(change.reshape(-1, length), dtype=np.float64)
        means = np.array([self._by_part(row) for row in squares]) / self._sizes
        levels = (np.frexp(means + 2.0 ** (_SMALLEST - 1))[1] - _SMALLEST).clip(0, _LEVELS - 1)
        packed: NDArray[Any] = levels.reshape(*batch, WIDTH, -1) @ _DIGITS
        return packed

    def _by_part(self, values: Matrix) -> NDArray[Any]:
        return np.bincount(self._parts, values, ALLOCATED_PARTS)


def unpack(packed: Matrix) -> Matrix:
    """Return the energies of all workers and shards together, up to a common factor."""
    if not packed.any():  # only a blocking step with SGD measures them
        return np.full(ALLOCATED_PARTS, packed.size / WIDTH)
    levels = packed.astype(int)[..., None] // _DIGITS % _LEVELS
    summed: Matrix = np.ldexp(1.0, levels.reshape(-1, ALLOCATED_PARTS)).sum(0)
    return summed


@lru_cache(maxsize=16)
def blocks(*shards: tuple[float, float], parts: int = ALLOCATED_PARTS) -> Matrix:
    """Return the number of blocks in each part, given ``Probe.blocks`` and ``group`` of shards."""
    edges = [part_edges(int(count), max(1, int(group)), parts) for count, group in shards]
    sizes: Matrix = np.diff(edges).sum(0)
    return sizes
