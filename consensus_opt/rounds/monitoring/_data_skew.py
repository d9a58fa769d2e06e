"""Finds workers whose data differ (non-IID data), from sketches of their own gradients.

Noise makes a worker's gradient deviate from the workers' mean in a new direction in each step. A
bias of its data keeps its direction. So the cosine between the deviations of two steps is the share
of the bias in their squared norm.

Local steps hide a bias after a while, because each worker drifts to where its own gradient is
small. So a verdict needs few steps, and it is most reliable while the workers are identical.
"""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Mapping
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from consensus_opt._advice import identical_workers
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.tensors import start_copy_to_device

WIDTH = 32
"""The length of a sketch, with which the mean cosine of two workers errs by about 0.03."""
STEPS = 8
"""The cosine is the mean over all pairs of so many successive steps."""
THRESHOLD = 0.4
"""Tuned in ``benchmarks.auto``: streaming lost nothing at a cosine of 0.3, and 5 points at 0.5."""
LATE_THRESHOLD = 0.6
"""Set: a harmless bias grows as the noise of the gradients falls, so later warnings need this."""
_SAMPLE = 256
"""About so many evenly spaced values of each gradient enter a sketch."""


class GradientSketch:
    """Adds up the sketch of this rank's gradients. It never waits for a GPU."""

    def __init__(self) -> None:
        self._sum: Tensor | None = None

    @torch.no_grad()
    def add(self, gradients: Mapping[str, Tensor]) -> None:
        """Add flat gradients of the shape ``batch + (size,)``, which all workers name alike."""
        sizes = tuple((name, each.shape[-1]) for name, each in gradients.items())
        if not any(size for _, size in sizes):
            return
        device = next(iter(gradients.values())).device
        samples = [each[..., :: _stride(each.shape[-1])].to(device) for each in gradients.values()]
        weights, places = _projection(sizes, device)
        weighted = torch.cat(samples, -1).float() * weights
        sketch = weighted.new_zeros(*weighted.shape[:-1], WIDTH).index_add_(-1, places, weighted)
        self._sum = sketch if self._sum is None else self._sum + sketch.to(self._sum)

    def take(self) -> Tensor | None:
        """Return the sketch of what was added since the last call, if anything was."""
        sketch = self._sum
        self._sum = None
        return sketch


@lru_cache(maxsize=1024)
def _stride(size: int) -> int:
    """Return a stride that meets all columns of a matrix, whatever its shape."""
    stride = max(1, size // _SAMPLE)
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride


@lru_cache(maxsize=256)
def _projection(sizes: tuple[tuple[str, int], ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the signed weight of each sampled value, and its place in the sketch."""
    weights, places = [], []
    for name, size in sizes:
        stride = _stride(size)
        random = np.random.RandomState(zlib.crc32(name.encode()))
        count = math.ceil(size / stride)
        weights.append(math.sqrt(stride) * random.choice([-1, 1], count))
        places.append(random.randint(WIDTH, size=count))
    return (
        start_copy_to_device(np.concatenate(weights).astype(np.float32), device),
        start_copy_to_device(np.concatenate(places).astype(np.int64), device),
    )


class DataSkew:
    """Holds the directions in which the workers' gradients have deviated in the latest steps."""

    def __init__(self) -> None:
        self._directions: deque[Matrix] = deque(maxlen=STEPS)

    def add(self, sketches: Matrix) -> None:
        """Add a step, given each worker's sketch; one that some worker lacks is left out.

        Only directions count, because workers may clip their gradients, or scale their losses.
        """
        norms = np.linalg.norm(sketches, axis=1, keepdims=True)
        if not (np.isfinite(norms).all() and norms.all()):
            return
        units = sketches / norms
        deviations = units - units.mean(0)
        if self._directions and self._directions[0].shape != deviations.shape:
            self._directions.clear()
        if not (units == units[0]).all():  # otherwise the script has averaged them
            self._directions.append(deviations / np.linalg.norm(deviations))

    @property
    def steps(self) -> int:
        """The number of steps that it holds."""
        return len(self._directions)

    @property
    def cosine(self) -> float:
        """The mean cosine between two of these steps, in two digits; 0 without a pair."""
        steps = self.steps
        if steps < 2:
            return 0.0
        squared = float(np.square(np.sum(self._directions, 0)).sum())
        return round((squared - steps) / (steps * (steps - 1)), 2)

    @property
    def is_found(self) -> bool:
        """Whether a full number of steps shows that the data differ."""
        return self.steps == STEPS and self.cosine > THRESHOLD


def warning(cosine: float, step: int) -> str:
    """Return what to tell the user."""
    return (
        f"the workers' data differ: in the {STEPS} steps up to step {step}, each one's gradients "
        f"have deviated in a direction of its own (a cosine of {cosine:.2f}), and the model may "
        "end far worse than DDP's. Shuffle the samples among all nodes, as "
        "DistributedSampler(shuffle=True) does. If the data cannot move, use "
        f"{identical_workers()}, which keeps all workers identical"
    )
