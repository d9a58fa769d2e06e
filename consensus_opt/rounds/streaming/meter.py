"""Measures the workers of a streamed method. The numbers go with the header, so no step waits.

A rank sketches a sample of its parameters, and the change of that sample in its last update. The
sample consists of short contiguous runs in all tensors, which a GPU gathers in a few kernels.
"""

import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.parameters import model_compressor
from consensus_opt.compression.parameters.model import Probe
from consensus_opt.compression.parameters.sample import Sample, weighted
from consensus_opt.compression.parameters.self_check import sample_for
from consensus_opt.methods import Method
from consensus_opt.methods.motion import rounded
from consensus_opt.methods.steering_state import Reading
from consensus_opt.rounds.monitoring import data_skew
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import start_copy_to_device, start_copy_to_host
from consensus_opt.worker.handshake import Agreement

_POSITION, _UPDATE = 64, 32
"""The lengths of the sketches of the parameters and of their update."""
_RUNS, _RUN_LENGTH = 256, 64
"""The size of the sample."""
_PRIME = 16_777_213
"""The largest prime that fp32 holds exactly."""
_GOSSIP_ROUNDING = 1e-5
"""This times the norm and the root of the steps is 100 times a reference's rounding error."""


class Scalars(NamedTuple):
    """What follows the sketches in a measurement.

    Attributes:
        lag: The norm of ``x - r``, for the compressor's reference r.
        reference: In gossip, a sketch of r in one number.
        correction: In gossip, such a sketch of ``Probe.correction``.
        is_written: Whether the script has written parameters since r was made.
        checksum: The checksum of r, modulo ``_PRIME``.
        has_update: Whether there was an update since the last round.
        normalizes: Whether the optimizer is adaptive.
        epsilon: The precision of most parameters.
        blocks: See ``Probe``.
        group: See ``Probe``.
    """

    lag: Matrix
    reference: Matrix
    correction: Matrix
    is_written: Matrix
    checksum: Matrix
    has_update: Matrix
    normalizes: Matrix
    epsilon: Matrix
    blocks: Matrix
    group: Matrix


_GRADIENT_START = _POSITION + _UPDATE
_SKETCHES = _GRADIENT_START + data_skew.WIDTH
WIDTH = _SKETCHES + len(Scalars._fields)
"""The fp32 values of a measurement, which have to fill ``worker.check.MEASUREMENTS``."""


class Measured(NamedTuple):
    """A round's reading, each worker's sketch of its update, and what has become of the reference.

    It ``is_written`` if the script has written parameters on any rank, and ``is_split`` if ranks
    disagree about it. ``gradients`` has the sketches of the workers' gradients, or zeros.
    """

    reading: Reading
    updates: Matrix
    is_written: bool
    is_split: bool
    gradients: Matrix


class Meter:
    """Samples and sketches these parameters; ``runs`` has the tensor, start and length of each.

    It ``may_fuse`` if the method's compressor uses fused kernels anyway.
    """

    def __init__(self, x: Buckets, may_fuse: bool) -> None:
        self._x = x
        self.latest: Tensor | None = None  # the sample after an update, for the round that follows
        self.runs: list[tuple[int, int, int]] = []
        weights: list[float] = []
        widths = {i: row.shape[-1] for i, row in enumerate(x.rows) if i not in x.uncounted}
        total = sum(widths.values())
        for i, width in widths.items():
            number = -(-width * _RUNS // max(1, total))
            is_whole = width <= 2 * number * _RUN_LENGTH
            number, length = (1, width) if is_whole else (number, _RUN_LENGTH)
            self.runs += [(i, width * k // number, length) for k in range(number)]
            weights += [math.sqrt(width / (number * length or 1))] * (number * length)
        padding = -len(weights) % _POSITION
        weights += [0.0] * padding
        signs = np.random.RandomState(0).choice([-1, 1], len(weights))  # NumPy never changes these
        self._weights = start_copy_to_device((signs * weights).astype(np.float32), x.device)
        self._sample = (sample_for if may_fuse else Sample)(x, self.runs, self._weights)
        self.runs.append((0, 0, padding))
        self._zero = self._weights.new_zeros(*x.batch, 1)
        self._no_update = self._zero.expand(*x.batch, _UPDATE)
        self._no_gradient = self._zero.expand(*x.batch, data_skew.WIDTH)
        self._no_integer = self._zero.view(torch.int32)[..., 0]
        counts = Counter[float]()
        for row in x.rows:
            counts[torch.finfo(row.dtype).eps] += row.numel()
        self._epsilon = max(counts, key=counts.__getitem__, default=0.0)  # of most values

    @torch.no_grad()
    def sample(self) -> Tensor:
        """Return the sample in fp32, with random signs and the whole norm: ``batch + (k,)``."""
        self._x.load()
        return self._sample.read()

    def update_since(self, sample: Tensor, with_position: bool) -> Tensor:
        """Return the sketch of the change since that sample, optionally after the sample's."""
        self.latest = self.sample()
        update = _fold(_UPDATE, self.latest - sample)
        return torch.cat([_fold(_POSITION, sample), update], -1) if with_position else update

    @torch.no_grad()
    def start(
        self,
        update: Tensor | None,
        probe: Probe,
        is_written: Tensor | None,
        normalizes: bool,
        gradient: Tensor | None = None,
    ) -> Callable[[], Tensor]:
        """Start a measurement; return what waits for it, shape ``batch + (WIDTH,)``, on the CPU."""
        sample = self.sample() if self.latest is None else self.latest
        self.latest = None
        facts = update is not None, normalizes, self._epsilon, probe.blocks, probe.group
        update = self._no_update if update is None else update.to(sample)
        gradient = self._no_gradient if gradient is None else gradient.to(sample)
        position = [_fold(_POSITION, sample)] if update.shape[-1] == _UPDATE else []
        exact = (self._no_integer if t is None else t for t in (is_written, probe.checksum))
        columns = [each.to(sample.device).expand(self._x.batch) for each in exact]
        integers = torch.stack(columns, -1).to("cpu", non_blocking=True)  # done before the floats
        measured = torch.cat([*position, update, gradient, *self._of(probe, sample)], -1)
        floats = start_copy_to_host(measured)

        def result() -> Tensor:
            found = floats().numpy()
            row = np.empty((*found.shape[:-1], WIDTH), np.float32)
            row[..., : _SKETCHES + 3] = found
            scalars = row[..., _SKETCHES:]
            scalars[..., 3:5] = integers.numpy() % _PRIME
            scalars[..., 5:] = facts
            return torch.from_numpy(row)

        return result

    def _of(self, probe: Probe, sample: Tensor) -> list[Tensor]:
        """Return the first three ``Scalars``."""
        if probe.reference is None:
            return [self._zero] * 3
        reference = weighted(probe.reference, self._weights)
        lag = torch.linalg.vector_norm(reference - sample, dim=-1, keepdim=True)
        if probe.correction is None:
            return [lag, self._zero, self._zero]
        correction = weighted(probe.correction, self._weights, probe.reference)
        return [lag, reference.sum(-1, keepdim=True), correction.sum(-1, keepdim=True)]


def _fold(size: int, sample: Tensor) -> Tensor:
    """Return a sketch, as ``consensus_distance.Sketch`` makes it; the sample has its signs."""
    return sample.view(*sample.shape[:-1], sample.shape[-1] // size, size).sum(-2)


def read(agreed: Agreement, method: Method, phase: int) -> Measured:
    """Evaluate the measurements that came with a round's headers, in this phase of the graph."""
    assert agreed.measurements is not None
    scalars = agreed.measurements[..., _SKETCHES:].transpose(3, 0, 1, 2)
    every = Scalars(*scalars)
    n = len(agreed.measurements)
    rows = agreed.measurements[:, :, 0]  # the ranks of a node follow its first one
    first = Scalars(*scalars[..., 0])
    positions = rows[..., :_POSITION].reshape(n, -1)
    by_shard = rows[..., _POSITION:_GRADIENT_START]
    updates = by_shard.reshape(n, -1)
    centred = positions - positions.mean(0)
    mixing = next(iter(method.average.matrices(n, phase) or ()), None)
    messages = max(len(mixing.sends(m)) for m in range(n)) if mixing else 2 * (n - 1) / n
    kind = model_compressor(method.compress)
    block_values, block_bytes = (kind.block_values, kind.block_bytes) if kind else (0, 0)
    blocks = float(first.blocks.sum()) / n
    has_update = first.has_update.any(1)
    norm = _norm(positions)
    reading = Reading(
        distance=_norm(centred),
        radius=_norm(centred - (mixing.weights @ centred if mixing else 0)),
        step=_norm(updates[has_update]) if has_update.any() else None,
        lag=_norm(first.lag),
        norm=norm,
        rounding=norm * float(first.epsilon.max()) / 2,
        values=blocks * block_values,
        exchange_bytes=messages * blocks * block_bytes,
        spare_bytes=messages * (float(first.group.sum()) / n) * block_bytes,
        normalizes=bool(2 * first.normalizes.sum() > first.normalizes.size),
        is_gossip=mixing is not None,
        updates=by_shard[has_update].sum(1),
        link=agreed.link,
    )
    is_split = bool((every.checksum != first.checksum[: n if mixing else 1, :, None]).any())
    if mixing:  # each worker has its own reference, which the neighbours' corrections have to fit
        error = _norm(mixing.weights @ first.reference - first.reference - first.correction)
        is_split |= error > _GOSSIP_ROUNDING * norm * agreed.clock**0.5 + 0.1 * reading.distance
    is_common = agreed.clocks_match and agreed.extras_match  # else there is a new reference already
    gradients = rows[..., _GRADIENT_START:_SKETCHES].sum(1)
    is_written = bool(every.is_written.any())
    return Measured(reading, updates, is_written, is_split and is_common, gradients)


def _norm(rows: Matrix) -> float:
    """Return the root mean square of the workers' norms."""
    return rounded(math.sqrt((rows**2).sum() / len(rows)))
