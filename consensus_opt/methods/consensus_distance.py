"""The consensus distance ``Xi = sqrt((1/n) sum_m ||x_m - x_A||^2)``, exact or sketched.

The exact value costs an all-reduce. The *sketch* costs one pass over memory and a few kilobytes:
with random signs, the same on all ranks, the vector is folded onto K values, ``y_k = sum_b s_kb
x_kb``. It is linear, so sketches differ as the vectors do, and ``E ||y_i - y_A||^2 = ||x_i -
x_A||^2``. So one measurement predicts the distance after any number of future exchanges.

Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021 (the distance);
Alon, Matias & Szegedy, "The Space Complexity of Approximating the Frequency Moments", 1999 (the
sketch).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.errors import integer_field
from consensus_opt.topology.mixing_matrix import Matrix, check_limit
from consensus_opt.transports.transport import SoloTransport, Transport, arithmetic_dtype, total

_GOLDEN = 0x9E3779B97F4A7C15


@dataclass(frozen=True)
class Distance:
    """A consensus distance that a sketch has measured.

    Attributes:
        value: Xi, in units of the parameters.
        error: Its standard error, relative.
        extra: Means over the workers of the extra values gathered with the sketch.
    """

    value: float
    error: float
    extra: tuple[float, ...] = ()

    @property
    def upper(self) -> float:
        """The value plus two standard errors."""
        return self.value * (1 + 2 * self.error)


def of_squares(squares: Matrix, extra: tuple[float, ...] = ()) -> Distance:
    """Return Xi from the mean squared differences of each of K sketched values, shape (K,).

    They are K estimates of ``Xi^2 / K``; their spread gives the standard error.
    """
    total = float(squares.sum())
    spread = float(squares.std(ddof=1))
    error = 0.5 * math.sqrt(len(squares)) * spread / total if total > 0 else 0.0
    return Distance(math.sqrt(total), error, extra)


@dataclass(frozen=True)
class Sketch:
    """Estimates Xi from K random projections of each worker.

    Args:
        values: K, a power of two, at most 2^26. A rank sends ``8 K`` bytes in an all-gather.
    """

    values: int = 512

    def __post_init__(self) -> None:
        integer_field(self, "values", "Sketch(512)")
        check_limit(self.values, 2**26, "the size of a Sketch", "write Sketch(512)")

    def gather(
        self,
        vectors: Sequence[Tensor],
        transport: Transport,
        turn: int = 0,
        beside: Tensor | None = None,
        shards: Transport | None = None,
    ) -> tuple[Matrix, tuple[float, ...]]:
        """Return all workers' sketches, ``(n, K)`` and bitwise identical on all ranks; collective.

        Args:
            vectors: The parameters of each device and dtype, or a sample: ``batch + (k,)``.
            transport: Connects the workers.
            turn: Number of the measurement, the same on all ranks. Each uses new signs, so that no
                direction is missed every time.
            beside: Extra values, ``batch + (j,)``, whose means over the workers are returned too.
            shards: Connects the shards of this replica, over which all values are summed.
        """
        shards = shards or SoloTransport()
        own = self.project(vectors, transport.batch, turn, (shards.rank, shards.size))
        row = own if beside is None else torch.cat([own, beside.to(own)], dim=-1)
        for level in (shards, transport):
            level.bytes_sent += (level.size - 1) * row.numel() * row.element_size()
        rows = transport.gather(total(row, shards))
        return rows[:, : self.values].numpy(), tuple(rows[:, self.values :].mean(0).tolist())

    def project(
        self,
        vectors: Sequence[Tensor],
        batch: tuple[int, ...] = (),
        turn: int = 0,
        piece: tuple[int, int] = (0, 1),
    ) -> Tensor:
        """Return ``y``, shape ``batch + (K,)``, fp64; each shard of a replica has its own signs."""
        shard, shards = piece
        start, seed = self.values * shard // shards, (turn + 1) * 1_000_003 + shard
        device = vectors[0].device if vectors else "cpu"
        own = torch.zeros(*batch, self.values, dtype=torch.float64, device=device)
        for kind, values in enumerate(vectors):
            wide = values.to(arithmetic_dtype(values.dtype))
            width = wide.shape[-1]
            signed = wide * _signs(seed * 1_009 + kind, width, wide.device, wide.dtype)
            rows = pad(signed, (0, -width % self.values)).view(*batch, -1, self.values)
            each = [row.sum(0) for row in rows.view(-1, *rows.shape[-2:])]
            fold = torch.stack(each).view(*batch, self.values).double()
            own += fold.to(own.device).roll(start, -1)  # so that short vectors do not collide
            start += width
        return own


@lru_cache(maxsize=4)  # DPPF uses the same signs in every round
def _signs(seed: int, count: int, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return ``count`` random signs: bits of hashed counters, identical on every device.

    Source of the hash: Steele et al., "Fast Splittable Pseudorandom Number Generators", 2014.
    """
    hashed = torch.arange(count, device=device).add_(seed * _GOLDEN % 2**62)
    for shift, factor in ((30, 0x3F58476D1CE4E5B9), (27, 0x14D049BB133111EB)):
        hashed = (hashed ^ (hashed >> shift)) * factor
    return (1 - 2 * ((hashed >> 40) & 1)).to(dtype)
