"""The arithmetic of low-rank messages. ``low_rank.py`` has the formulas.

Matrix products differ in their last bits between processors, libraries and numbers of threads. So
whatever moves the reference copy multiplies only integers, whose sums are exact in any order. The
other operations on that path are single additions, multiplications and divisions, which IEEE 754
rounds alike everywhere. Integers up to 128 are exact in TF32 and bf16 too.

A *factor* of a batch of matrices has the shape ``(..., matrices, rank, length)``.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, reduce
from itertools import product
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.transports.tensors import start_copy_to_device

LEVELS = 127
MAX_RANK = 512
"""Up to this rank, the sum of twice as many products of two levels is exact in fp32."""
DITHER = 4
"""Set: random signs of 3 % of the levels fill empty vectors of a basis, and separate equal ones."""
ITERATIONS = 8
"""Set: so many iterations raise a singular value up to 25 times, which suffices for the dither."""
_ONE = 2.0**20
"""The number 1 in fixed point. Entries stay below 2^5, so products are exact in fp64."""
_FINER = 2.0**12
_TINY = 1e-30
_EXPONENT_BITS = 0x7F800000
_CPU_VALUES, _GPU_VALUES = 1 << 18, 1 << 23
"""Matrices are multiplied together up to so many values: they fit a cache, or save launches."""
_CPU_BAND_VALUES, _GPU_BAND_VALUES = 1 << 20, 1 << 22
"""A larger matrix is multiplied in bands of rows, which bounds the temporary memory."""


class Sides(NamedTuple):
    """Two factors: ``left`` is as long as the matrices' columns, and ``right`` as their rows."""

    left: Tensor
    right: Tensor


class Basis(NamedTuple):
    """Nearly orthonormal vectors: a factor of integers in int8, and the unit of each vector."""

    integers: Tensor
    units: Tensor


class Bases(NamedTuple):
    """The two bases of a batch of matrices."""

    left: Basis
    right: Basis

    def project(self, matrices: Sequence[Tensor], references: Sequence[Tensor]) -> Sides:
        """Return factors of the differences, whose last bits may differ between processors."""
        u, v = (each.integers * each.units for each in self)
        lefts, rights = [], []
        for at in _slices(matrices):
            of_left, of_right = [], []
            for band in _bands(matrices[0]):
                differences = _differences(_rows(matrices[at], band), _rows(references[at], band))
                of_left.append(v[at] @ differences.mT)
                of_right.append(u[at, :, band] @ differences)
            lefts.append(torch.cat(of_left, -1) if len(of_left) > 1 else of_left[0])
            rights.append(reduce(torch.add, of_right))
        left = torch.cat(lefts, -3)
        return Sides(left, torch.cat(rights, -3) - (u @ left.mT) @ v)

    def add(self, factors: Sides, matrices: Sequence[Tensor]) -> None:
        """Add what the factors stand for to the matrices, bitwise alike on all devices."""
        columns, rows = self._operands(factors)
        for at, band in product(_slices(matrices), _bands(matrices[0])):
            changes = (columns[..., at, band, :] @ rows[..., at, :, :]).to(matrices[0].dtype)
            torch._foreach_add_(_rows(matrices[at], band), changes.unbind(-3))

    def _operands(self, factors: Sides) -> tuple[Tensor, Tensor]:
        """Return two batches of matrices whose exact product the factors stand for."""
        scaled = torch.cat([factors.left * self.right.units, factors.right * self.left.units], -1)
        unit = _power_of_two(scaled.abs().amax((-2, -1), keepdim=True))
        rounded = scaled.div_(unit).round_().mul_(unit)
        left, right = rounded.split_with_sizes([each.shape[-1] for each in factors], -1)
        columns = torch.cat([left, self.left.integers.expand_as(left)], -2).mT
        return columns, torch.cat([self.right.integers.expand_as(right), right], -2)


def _slices(matrices: Sequence[Tensor]) -> list[slice]:
    """Return which matrices are multiplied together."""
    most = _CPU_VALUES if matrices[0].is_cpu else _GPU_VALUES
    length = max(1, most // matrices[0].numel())
    return [slice(start, start + length) for start in range(0, len(matrices), length)]


def _bands(matrix: Tensor) -> list[slice]:
    """Return which rows are multiplied together, so that no embedding is copied as a whole."""
    height, width = matrix.shape[-2:]
    most = _CPU_BAND_VALUES if matrix.is_cpu else _GPU_BAND_VALUES
    length = max(1, most // width)
    return [slice(start, min(start + length, height)) for start in range(0, height, length)]


def _rows(matrices: Sequence[Tensor], band: slice) -> list[Tensor]:
    is_whole = band == slice(0, matrices[0].shape[-2])
    return list(matrices) if is_whole else [each[..., band, :] for each in matrices]


def _differences(matrices: Sequence[Tensor], references: Sequence[Tensor]) -> Tensor:
    """Return them stacked in fp32; values that are not finite count as 0."""
    if len(matrices) == 1:  # this saves a pass
        stacked = (matrices[0] - references[0]).float().unsqueeze(-3)
    else:
        stacked = torch.stack(list(matrices), -3).float()
        torch._foreach_sub_(stacked.unbind(-3), list(references))
    return stacked.nan_to_num_(0.0, 0.0, 0.0)


def _power_of_two(largest: Tensor) -> Tensor:
    """Return the unit of which this value has 64 to 128. Multiplying by it rounds nothing."""
    exponents = largest.clamp(min=_TINY).view(torch.int32) & _EXPONENT_BITS
    return exponents.view(torch.float32).mul_(1 / 64)


def to_integers(values: Tensor) -> Tensor:
    """Round each vector in place, and return the unit of which its largest value has ``LEVELS``."""
    unit = values.abs().amax(-1, keepdim=True).mul_(1 / LEVELS).clamp_(min=_TINY)
    values.div_(unit).round_()
    return unit


def orthonormal(factors: Sequence[Tensor]) -> list[Basis]:
    """Return a basis for each factor of integers, bitwise identical on all devices.

    It is the polar factor ``(A A^T)^(-1/2) A``. All factors share one batch of small matrices.
    """
    rank = max(each.shape[-2] for each in factors)
    dithered = [each + _dither(each.shape[-2], each.shape[-1], each.device) for each in factors]
    grams = [pad(_gram(each), (0, rank - each.shape[-2]) * 2) for each in dithered]
    weights = _inverse_root(torch.cat(grams)).mul_(1 / (_ONE * _FINER))
    return list(map(_basis, weights.split_with_sizes([len(each) for each in factors]), dithered))


def _gram(integers: Tensor) -> Tensor:
    vectors = integers.double()
    return vectors @ vectors.mT


def _basis(weights: Tensor, integers: Tensor) -> Basis:
    used = integers.shape[-2]
    basis = (weights[:, :used, :used] @ integers.double()).float()
    units = to_integers(basis)
    return Basis(basis.to(torch.int8), units)


def _inverse_root(gram: Tensor) -> Tensor:
    """Return W with ``W gram W^T = I``, in integers of which ``_ONE * _FINER`` stands for 1.

    This is the Newton-Schulz iteration, after scaling the vectors to a length of 1. Square roots
    are rounded to integers, which hides their last bit.
    """
    lengths = gram.diagonal(0, -2, -1).sqrt().round_().clamp_(min=1.0).unsqueeze(-2)
    cosines = gram.mul(_ONE).div_(lengths * lengths.mT).round_()
    largest = cosines.abs().sum(-1).amax(-1, keepdim=True)  # a bound on the eigenvalues
    first = largest.mul_(_ONE).sqrt_().round_().reciprocal_().mul_(_ONE * _ONE).round_()
    weights = torch.diag_embed(first.expand(-1, gram.shape[-1]))
    for _ in range(ITERATIONS):
        current = _product(_product(weights, cosines), weights.mT)
        weights = weights.mul(3.0).sub_(_product(current, weights)).mul_(0.5).round_()
    return weights.mul_(_FINER).div_(lengths).round_()


def _product(first: Tensor, second: Tensor) -> Tensor:
    """Multiply in fixed point. ``baddbmm`` scales in the same launch, and here adds nothing."""
    return torch.baddbmm(first, first, second, beta=0, alpha=1 / _ONE).round_()


def _dither(rank: int, length: int, device: torch.device) -> Tensor:
    """Return fixed random signs in int16; they are made anew only when the rank has doubled."""
    return _signs(1 << (rank - 1).bit_length(), length, device)[:rank].short()


@lru_cache(maxsize=256)
def _signs(rank: int, length: int, device: torch.device) -> Tensor:
    generator = np.random.RandomState(0)  # NumPy never changes its numbers
    signs = generator.choice(np.array([-DITHER, DITHER], np.int8), (rank, length))
    return start_copy_to_device(signs, device)
