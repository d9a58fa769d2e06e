"""The operations of low-rank gradients that touch each value of a matrix, in plain torch.

With the residual ``E``, the gradient ``G``, and the bases ``U`` of the rows and ``V`` of the
columns, a worker sends the factors ``A`` and ``B``::

    E <- E + G
    A  = E V        E <- E - A V^T
    B  = E^T U      E <- E - U B^T

All ranks then use ``mean(A) V^T + U mean(B)^T`` as the gradient. These formulas leave out the
scales and ``SENT_SHARE``, and take the vectors to have a length of 1. Residuals and offsets have a
first axis for the workers of this process.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.bases import Bases

MIN_UNIT = 2.0**-100
"""Multiples of it by the scales are normal numbers, which no processor flushes to zero."""
EXPONENT_BITS = 0x7F800000


class Matrix(NamedTuple):
    """A matrix that is sent in factors.

    Attributes:
        rows: The places of its rows among the ``Sides``, as ``columns`` has those of its columns.
        residual: What the worker has not sent yet, in fp32.
        offset: What the worker subtracts from its weights in a training pass, in their dtype.
        start: Its first value in a bucket.
    """

    rank: int
    rows: slice
    columns: slice
    residual: Tensor
    offset: Tensor
    start: int = 0

    def of(self, flat: Tensor) -> Tensor:
        """Return its values in a bucket."""
        _, height, width = self.residual.shape
        values = flat[..., self.start : self.start + height * width]
        return torch.unflatten(values, -1, (height, width))


class Products:
    """The operations on these matrices."""

    def __init__(self, matrices: Sequence[Matrix]) -> None:
        self.matrices = matrices

    def take(self, flat: Tensor, bases: Bases, factors: Tensor) -> None:
        """Add a bucket's gradients to the residuals, and move the workers' factors out of those."""
        for each in self.matrices:
            residual = each.residual.add_(each.of(flat))
            vectors, projectors = bases.vectors[: each.rank], bases.projectors[: each.rank]
            for values, of_rows, of_columns in zip(residual, *_sides(factors, each), strict=True):
                first = values @ projectors[:, each.columns].T
                values.addmm_(first, vectors[:, each.columns], alpha=-1)
                second = projectors[:, each.rows] @ values
                values.addmm_(vectors[:, each.rows].T, second, alpha=-1)
                torch.div(first.T, bases.scales[each.rows], out=of_rows)
                torch.div(second, bases.scales[each.columns], out=of_columns)

    def expand(self, factors: Tensor, bases: Bases, flat: Tensor) -> None:
        """Write what the mean factors stand for to a bucket, bitwise alike on every processor.

        The terms of each sum are integers times one power of two, so both products are exact.
        """
        for each in self.matrices:
            of_rows, of_columns = map(_in_eight_bits, _sides(factors, each))
            vectors = bases.vectors[: each.rank]
            first = of_rows.mul_(bases.scales[each.rows]).T @ vectors[:, each.columns]
            second = vectors[:, each.rows].T @ of_columns.mul_(bases.scales[each.columns])
            torch.add(first, second, out=each.of(flat))

    def look_ahead(self, kept: Tensor, reach: Tensor, smoothing: float) -> None:
        """Shrink the residuals, clear what is not finite, and let the offsets follow them.

        ``kept`` and ``reach`` have a factor for each worker and each place of the ``Sides``. A
        residual is multiplied by that of its first row in ``kept``, and its offset moves toward
        the residual times the ``reach`` of its row and of its column.
        """
        for each in self.matrices:
            residual = each.residual.mul_(kept[:, each.rows.start, None, None])
            residual.nan_to_num_(0.0, 0.0, 0.0)
            by_rows = residual * (reach[:, each.rows, None] * (1 - smoothing))
            each.offset.mul_(smoothing).addcmul_(by_rows, reach[:, None, each.columns])


def _sides(factors: Tensor, matrix: Matrix) -> tuple[Tensor, Tensor]:
    return factors[..., : matrix.rank, matrix.rows], factors[..., : matrix.rank, matrix.columns]


def _in_eight_bits(factor: Tensor) -> Tensor:
    """Round the coefficients of each row or column to at most 256 times one power of two."""
    exponents = factor.abs().amax(0).view(torch.int32) & EXPONENT_BITS
    units = exponents.view(torch.float32).mul_(1 / 128).clamp_(min=MIN_UNIT)
    return factor.div(units).round_().mul_(units)
