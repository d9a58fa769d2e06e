"""Finds workers whose data differ (non-IID data), from sketches of their own gradients.

A sketch is a random projection of a gradient on a few numbers.

Noise makes a worker's gradient deviate from the workers' mean in a new direction in each step. A
bias of its data keeps its direction. So the cosine between the deviations of two steps is the share
of the bias in their squared norm.

Local steps hide a bias after a while, because each worker drifts to where its own gradient is
small. So a verdict needs few steps, and it is most reliable while the workers are identical.

Noise may lie in a single direction, as it does under a loss of one output. Two workers then deviate
to the same side in eight steps by chance. But such noise also moves each worker's gradient along
that direction from step to step, and a bias does not. ``is_certain`` asks for that too.

Workers that are apart have other gradients even on the same data, and those draw them together.
Data that differ keep them apart. So nothing is certain while their distance keeps falling.
"""

import math
import zlib
from collections import deque
from collections.abc import Mapping
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.tensors import start_copy_to_device

WIDTH = 32
"""The length of a sketch, with which the mean cosine of two workers errs by about 0.03."""
STEPS = 8
"""The cosine is the mean over all pairs among this many successive steps."""
THRESHOLD = 0.4
"""The cosine from which data differ. Streaming lost no accuracy at 0.3, and 5 points at 0.5."""
_RUNS = 12, 32
"""The numbers of latest steps that ``is_certain`` examines.

The short run finds a bias before drift hides it, and the long run finds a small bias.
"""
_STANDARD_ERRORS = 14
"""By how many standard errors the workers' biases must stand out from the noise.

Two workers with their own classes reach 18 to 50 in eight steps. Noise in a single direction passes
this once in 50,000 runs of eight steps, and far less often in runs of twelve.
"""
_EARLY_ERRORS, _EARLY_COMPARISONS = 35, 21
"""The margin in standard errors, and the least comparisons, for a verdict before ``STEPS`` steps.

Many workers give enough comparisons early: eight workers do after four steps.
"""
_CLOSING_STEPS = 16
_SAMPLE, _TOTAL_SAMPLE = 256, 8192
"""A sketch reads about ``_SAMPLE`` evenly spaced values of each gradient.

If the model has few tensors, it reads more of each, for about ``_TOTAL_SAMPLE`` in all.
"""


class GradientSketch:
    """Adds up the sketch of this rank's gradients. It never waits for a GPU."""

    def __init__(self) -> None:
        self._sum: Tensor | None = None

    @torch.no_grad()
    def add(self, gradients: Mapping[str, Tensor], of_all: int = _TOTAL_SAMPLE) -> None:
        """Add flat gradients of the shape ``batch + (size,)``, which all workers name alike.

        ``of_all`` is the number of the model's tensors; ZeRO may have flattened them into one.
        """
        sizes = tuple((name, grad.shape[-1]) for name, grad in gradients.items())
        if not any(size for _, size in sizes):
            return
        device = next(iter(gradients.values())).device
        count = max(_SAMPLE, _TOTAL_SAMPLE // of_all)
        strided = (grad[..., :: _stride(grad.shape[-1], count)] for grad in gradients.values())
        samples = [grad.to(device) for grad in strided]
        weights, places = _projection(sizes, count, device)
        weighted = torch.cat(samples, -1).float() * weights
        sketch = weighted.new_zeros(*weighted.shape[:-1], WIDTH).index_add_(-1, places, weighted)
        self._sum = sketch if self._sum is None else self._sum + sketch.to(self._sum)

    def take(self) -> Tensor | None:
        """Return the sketch of what was added since the last call, if anything was."""
        sketch = self._sum
        self._sum = None
        return sketch


@lru_cache(maxsize=1024)
def _stride(size: int, sample: int) -> int:
    """Return a stride that meets all columns of a matrix, whatever its shape."""
    stride = max(1, size // sample)
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride


@lru_cache(maxsize=256)
def _projection(
    sizes: tuple[tuple[str, int], ...], sample: int, device: torch.device
) -> tuple[Tensor, Tensor]:
    """Return the signed weight of each sampled value, and its place in the sketch."""
    weights, places = [], []
    for name, size in sizes:
        stride = _stride(size, sample)
        random = np.random.RandomState(zlib.crc32(name.encode()))
        count = math.ceil(size / stride)
        weights.append(math.sqrt(stride) * random.choice([-1, 1], count))
        places.append(random.randint(WIDTH, size=count))
    return (
        start_copy_to_device(np.concatenate(weights).astype(np.float32), device),
        start_copy_to_device(np.concatenate(places).astype(np.int64), device),
    )


class DataSkew:
    """Holds the directions of the workers' gradients in the latest steps."""

    def __init__(self) -> None:
        self._units: deque[Matrix] = deque(maxlen=max(_RUNS))
        self._distances: deque[float] = deque(maxlen=_CLOSING_STEPS)

    def add(self, sketches: Matrix, distance: float = 0.0) -> None:
        """Add a step, given the workers' sketches and distance; skip it if one lacks a sketch.

        Only directions count, because workers may clip their gradients, or scale their losses.
        """
        self._distances.append(distance)
        norms = np.linalg.norm(sketches, axis=1, keepdims=True)
        if not (np.isfinite(norms).all() and norms.all()):
            return
        units = sketches / norms
        if self._units and self._units[0].shape != units.shape:
            self._units.clear()
        if not (units == units[0]).all():  # otherwise the script has averaged them
            self._units.append(units)

    @property
    def steps(self) -> int:
        """The number of latest steps from which ``cosine`` is computed."""
        return min(len(self._units), STEPS)

    @property
    def cosine(self) -> float:
        """The mean cosine between the deviations of any two latest steps; 0 without a pair.

        It is rounded to two digits.
        """
        return round(_cosine(np.array(self._units)[-STEPS:]), 2) if self.steps >= 2 else 0.0

    @property
    def is_certain(self) -> bool:
        """Whether the data differ so clearly that asking in every step raises no false alarm."""
        distances = self._distances
        if len(distances) == _CLOSING_STEPS and distances[-1] < distances[0] / 2:
            return False
        steps = self.steps
        comparisons = (len(self._units[0]) - 1) * (steps - 1) if steps > 2 else 0
        if steps < STEPS and comparisons < _EARLY_COMPARISONS:
            return False
        units = np.array(self._units)
        least = _STANDARD_ERRORS if steps == STEPS else _EARLY_ERRORS
        runs = (units[-length:] for length in _RUNS)
        return any(_cosine(run) > THRESHOLD and _exceeds_errors(run, least) for run in runs)

    def mean_share(self, steps: int) -> float:
        """Return the squared norm of the mean gradient, relative to that of one worker's.

        The result is at least 1 / n for n workers. It is 1 unless this object has seen all of the
        optimizer's ``steps``, apart from the last two, whose headers may still be in flight.
        """
        if not self._units or len(self._units) + 2 < steps:
            return 1.0
        units = np.array(self._units)
        return max(float(np.square(units.mean(1)).sum(-1).mean()), 1 / len(units[0]))


def _cosine(units: Matrix) -> float:
    """Return the mean cosine between the deviations, for ``(steps, workers, WIDTH)`` values."""
    steps = len(units)
    deviations = (units - units.mean(1, keepdims=True)).reshape(steps, -1)
    directions = deviations / np.linalg.norm(deviations, axis=1, keepdims=True)
    return float((np.square(directions.sum(0)).sum() - steps) / (steps * (steps - 1)))


def _exceeds_errors(units: Matrix, least: float) -> bool:
    """Compare the workers' biases with how much their gradients scatter along those biases."""
    means = units.mean(0)
    biases = means - means.mean(0)
    along = (units * biases).sum(-1)
    standard_error = math.sqrt(along.var(0, ddof=1).sum() / len(units))
    return bool(np.square(biases).sum() > least * standard_error)
