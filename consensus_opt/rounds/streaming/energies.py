"""The energy of a worker's update in each part of the model, as a header carries it.

An energy is a mean square, estimated from the meter's sample. Its power of two takes six bits, and
an fp32 value holds four of these exactly.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from consensus_opt.methods.tuning import ALLOCATED_PARTS
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.compressors.model import Probe

_LEVELS = 64
_SMALLEST = -62
"""The exponent of level 0, at which no update is measured any more."""
_DIGITS = _LEVELS ** np.arange(4)
WIDTH = ALLOCATED_PARTS // len(_DIGITS)


def pack(change: Tensor, squared_weights: Matrix, probe: Probe) -> Tensor:
    """Return the energies of a sample's change, shape ``batch + (WIDTH,)``; 0 if it is empty."""
    *batch, length = change.shape
    if not length or probe.places is None:
        return change.new_zeros(*batch, WIDTH)
    groups = probe.blocks // probe.group
    part = ((probe.places // probe.group + 1) * ALLOCATED_PARTS - 1) // groups
    squares = change.reshape(-1, length).double().square().numpy()
    sums = np.array([np.bincount(part, row, ALLOCATED_PARTS) for row in squares])
    means = sums / np.bincount(part, squared_weights, ALLOCATED_PARTS).clip(min=1)
    levels = (np.frexp(means + 2.0 ** (_SMALLEST - 1))[1] - _SMALLEST).clip(0, _LEVELS - 1)
    return torch.from_numpy(levels.reshape(*batch, WIDTH, -1) @ _DIGITS).float()


def unpack(packed: Matrix) -> Matrix:
    """Return the energies of all workers and shards together, up to a common factor."""
    levels = packed.astype(int)[..., None] // _DIGITS % _LEVELS
    summed: Matrix = np.ldexp(1.0, levels.reshape(-1, ALLOCATED_PARTS)).sum(0)
    return summed


def blocks(counts: Any, group: Any, parts: int = ALLOCATED_PARTS) -> Matrix:
    """Return the number of blocks in each part, for shards with these ``Probe.blocks``."""
    counts, group = np.reshape(counts, (-1, 1)), np.reshape(group, (-1, 1)).clip(min=1)
    sizes: Matrix = (np.diff(counts // group * np.arange(parts + 1) // parts) * group).sum(0)
    return sizes
