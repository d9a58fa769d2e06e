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
"""The smallest unit to which factors are rounded.

Its products with the scales are still normal numbers, which no processor flushes to zero.
"""
EXPONENT_BITS = 0x7F800000


class Matrix(NamedTuple):
    """A matrix that is sent in factors.

    Attributes:
        rank: The number of vectors in each factor.
        rows: The places of its rows on the axis of the ``Sides``.
        columns: The places of its columns on that axis.
        residual: What the worker has not sent yet, in fp32.
        offset: What the worker subtracts from its weights in a training pass, in their dtype.
        start: The position of its first value in the bucket.
    """

    rank: int
    rows: slice
    columns: slice
    residual: Tensor
    offset: Tensor
    start: int = 0

    def of(self, flat: Tensor) -> Tensor:
        """Return a view of this matrix's gradient in the bucket ``flat``."""
        _, height, width = self.residual.shape
        values = flat[..., self.start : self.start + height * width]
        return torch.unflatten(values, -1, (height, width))


class Products:
    """Computes the factors, the decoded gradients and the offsets of these matrices."""

    def __init__(self, matrices: Sequence[Matrix]) -> None:
        self.matrices = matrices

    def take(self, flat: Tensor, bases: Bases, factors: Tensor) -> None:
        """Add a bucket's gradients to the residuals, and compute each worker's ``factors``.

        What the factors carry is subtracted from the residuals.
        """
        for matrix in self.matrices:
            residual = matrix.residual.add_(matrix.of(flat))
            vectors, projectors = bases.vectors[: matrix.rank], bases.projectors[: matrix.rank]
            for values, of_rows, of_columns in zip(residual, *_sides(factors, matrix), strict=True):
                first = values @ projectors[:, matrix.columns].T
                values.addmm_(first, vectors[:, matrix.columns], alpha=-1)
                second = projectors[:, matrix.rows] @ values
                values.addmm_(vectors[:, matrix.rows].T, second, alpha=-1)
                torch.div(first.T, bases.scales[matrix.rows], out=of_rows)
                torch.div(second, bases.scales[matrix.columns], out=of_columns)

    def expand(self, factors: Tensor, bases: Bases, flat: Tensor) -> None:
        """Decode the mean factors into the bucket, with the same bits on every processor.

        The terms of each sum are integers times one power of two, so both products are exact.
        """
        for matrix in self.matrices:
            of_rows, of_columns = map(_in_eight_bits, _sides(factors, matrix))
            vectors = bases.vectors[: matrix.rank]
            first = of_rows.mul_(bases.scales[matrix.rows]).T @ vectors[:, matrix.columns]
            second = vectors[:, matrix.rows].T @ of_columns.mul_(bases.scales[matrix.columns])
            torch.add(first, second, out=matrix.of(flat))

    def look_ahead(self, kept: Tensor, reach: Tensor, smoothing: float) -> None:
        """Shrink the residuals, clear what is not finite, and let the offsets follow them.

        ``kept`` and ``reach`` have a factor for each worker and each place of the ``Sides``. A
        residual is multiplied by the value of ``kept`` at its first row. Its offset then moves
        toward the residual times the ``reach`` of its row and of its column, and keeps the share
        ``smoothing`` of its old value.
        """
        for matrix in self.matrices:
            residual = matrix.residual.mul_(kept[:, matrix.rows.start, None, None])
            residual.nan_to_num_(0.0, 0.0, 0.0)
            by_rows = residual * (reach[:, matrix.rows, None] * (1 - smoothing))
            matrix.offset.mul_(smoothing).addcmul_(by_rows, reach[:, None, matrix.columns])


def _sides(factors: Tensor, matrix: Matrix) -> tuple[Tensor, Tensor]:
    return factors[..., : matrix.rank, matrix.rows], factors[..., : matrix.rank, matrix.columns]


def _in_eight_bits(factor: Tensor) -> Tensor:
    """Round the coefficients of each row or column to at most 256 times one power of two."""
    exponents = factor.abs().amax(0).view(torch.int32) & EXPONENT_BITS
    units = exponents.view(torch.float32).mul_(1 / 128).clamp_(min=MIN_UNIT)
    return factor.div(units).round_().mul_(units)
