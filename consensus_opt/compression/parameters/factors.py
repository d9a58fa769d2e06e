"""The arithmetic of low-rank messages. ``low_rank.py`` has the formulas.

Matrix products differ in their last bits between processors, libraries and numbers of threads. So
whatever moves the reference copy multiplies only integers, whose sums are exact in any order. The
other operations on that path are single additions, multiplications and divisions, which IEEE 754
rounds alike everywhere. Integers up to 127 are exact in int8, bf16 and TF32, so each device may
multiply them in the format in which it is fastest.

A *factor* of a batch of matrices has the shape ``(..., matrices, rank, length)``. A message has
both factors of each matrix *joined* in one vector.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, reduce
from itertools import groupby
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.transports.tensors import start_copy_to_device

LEVELS = 127
MAX_RANK = 512
"""Up to this rank, the sum of twice as many products of two levels is exact in fp32."""
DITHER = 4
"""Random signs of 3 % of the levels fill empty vectors of a basis, and separate equal ones.

This value is not tuned.
"""
GAINS = 1.688, 1.621, 1.467, 1.223, 1.041
"""Newton-Schulz iterations with these gains take all singular values from 0.05 on above 0.997."""
_ONE = 2.0**20
"""The number 1 in fixed point. Norms stay below 2^6, so products are exact in fp64."""
_TINY = 1e-30
_EXPONENT_BITS = 0x7F800000
_CPU_VALUES, _GPU_VALUES = 1 << 20, 1 << 26
_LARGE_SIDE, _LARGE_PRODUCT = 8, 1 << 20
"""A thinner or smaller product gains less from a narrow format than its conversion costs."""


class Vectors(NamedTuple):
    """A factor as integers in int8, and the unit of each of its vectors."""

    integers: Tensor
    units: Tensor


class Bases(NamedTuple):
    """Nearly orthonormal vectors, as long as the columns and as the rows of a batch of matrices."""

    left: Vectors
    right: Vectors

    def project(self, matrices: Sequence[Tensor], references: Sequence[Tensor], to: Tensor) -> None:
        """Write joined factors of the differences to zeros; they may differ between processors."""
        *batch, height, width = matrices[0].shape
        left, right = sides(to, height, width)
        is_narrow = _is_narrow(to.device, height, width, left.shape[-2])
        dtype = torch.bfloat16 if is_narrow else torch.float32
        u, v = ((each.integers * each.units).to(dtype) for each in self)
        for band in _bands(matrices[0]):
            differences = to.new_empty(*batch, len(matrices), band.stop - band.start, width)
            for x, r, out in zip(matrices, references, differences.unbind(-3), strict=True):
                torch.sub(x[..., band, :], r[..., band, :], out=out)
            differences = differences.nan_to_num_(0.0, 0.0, 0.0).to(dtype)
            left[..., band] = (differences @ v.mT).mT  # oneDNN is slow to transpose the large one
            right += u[..., band] @ differences
        right -= (u @ left.to(dtype).mT) @ v

    def add(self, joined: Tensor, matrices: Sequence[Tensor]) -> None:
        """Add what factors stand for to the matrices, bitwise alike anywhere; this uses them up."""
        shape = matrices[0].shape[-2:]
        left, right = sides(joined, *shape)
        left *= self.right.units
        right *= self.left.units
        unit = _power_of_two(joined.abs().amax(-1, keepdim=True))
        left, right = sides(joined.div_(unit).round_().clamp_(max=LEVELS).to(torch.int8), *shape)
        columns = torch.cat([left, self.left.integers.expand_as(left)], -2).mT
        rows = torch.cat([self.right.integers.expand_as(right), right], -2)
        for band in _bands(matrices[0]):
            changes = _exact_product(columns[..., band, :], rows).mul_(unit.unsqueeze(-1))
            targets = [each[..., band, :] for each in matrices]
            torch._foreach_add_(targets, changes.to(matrices[0].dtype).unbind(-3))


def sides(joined: Tensor, height: int, width: int) -> tuple[Tensor, Tensor]:
    """Return views of the two factors of matrices of this shape."""
    rank = joined.shape[-1] // (height + width)
    left, right = joined.split_with_sizes([rank * height, rank * width], -1)
    shape = *joined.shape[:-1], rank
    return left.view(*shape, height), right.view(*shape, width)


def at_once(size: int, device: torch.device) -> int:
    """Return how many things of so many values fit a CPU's cache, or save a GPU's launches."""
    return max(1, (_CPU_VALUES if device.type == "cpu" else _GPU_VALUES) // size)


def _bands(matrix: Tensor) -> list[slice]:
    """Return which rows are multiplied together, so that no embedding is copied as a whole."""
    height, width = matrix.shape[-2:]
    length = at_once(width, matrix.device)
    return [slice(start, min(start + length, height)) for start in range(0, height, length)]


def _is_narrow(device: torch.device, *sizes: int) -> bool:
    """Tell whether a product of matrices with these three sides is faster in bf16 or int8."""
    is_large = min(sizes) >= _LARGE_SIDE and math.prod(sizes) >= _LARGE_PRODUCT
    return is_large and _has_narrow_products(device)


@cache
def _has_narrow_products(device: torch.device) -> bool:
    if device.type == "cuda":
        return not torch.version.hip and torch.cuda.get_device_capability(device) >= (8, 0)
    if device.type != "cpu" or not torch.cpu._is_avx512_bf16_supported():
        return False
    levels = torch.full((64, 64), LEVELS, dtype=torch.int8, device=device)
    sums = torch._int_mm(levels, levels)  # they saturate if a setting keeps oneDNN to AVX2
    return bool(torch.backends.mkldnn.enabled) and bool((sums == 64 * LEVELS**2).all())


def _exact_product(first: Tensor, second: Tensor) -> Tensor:
    """Multiply matrices in int8 with the same leading axes, and return the result in fp32."""
    if not _is_narrow(first.device, *first.shape[-2:], second.shape[-1]):
        return first.float() @ second.float()
    shape = *first.shape[:-1], second.shape[-1]
    first, second = first.flatten(0, -3), second.flatten(0, -3)
    if first.is_cuda:
        return torch.bmm(first.bfloat16(), second.bfloat16(), torch.float32).view(shape)
    sums = first.new_empty(shape, dtype=torch.int32)
    for one, other, out in zip(first, second, sums.flatten(0, -3), strict=True):
        torch._int_mm(one, other, out=out)
    return sums.float()


def _power_of_two(largest: Tensor) -> Tensor:
    """Return the unit of which this value has 64 to 128. Multiplying by it rounds nothing."""
    exponents = largest.clamp(min=_TINY).view(torch.int32) & _EXPONENT_BITS
    return exponents.view(torch.float32).mul_(1 / 64)


def to_integers(values: Tensor) -> Vectors:
    """Round each vector to a unit of which its largest value has ``LEVELS``."""
    scratch = values.abs()
    units = scratch.amax(-1, keepdim=True).mul_(1 / LEVELS).clamp_(min=_TINY)
    return Vectors(torch.div(values, units, out=scratch).round_().to(torch.int8), units)


def orthonormal(factors: Sequence[Tensor]) -> Iterator[Vectors]:
    """Yield a basis for each factor A in int8, bitwise identical on all devices.

    It is the polar factor ``W A``, with ``W = (A A^T)^(-1/2)``. Successive factors of one rank
    share the search for W. Its terms cancel, so it has two digits in int8.
    """
    for rank, alike in groupby(factors, lambda each: each.shape[-2]):
        dithered = list(map(_dithered, alike))
        grams = torch.cat(list(map(_gram, dithered)))
        length = at_once(16 * rank**2, grams.device)  # each has eight temporaries in fp64
        weights = torch.cat(list(map(_inverse_root, torch.split(grams, length))))
        high = to_integers(weights)
        low = to_integers(weights.sub_(high.integers * high.units))
        counts = [len(each) for each in dithered]
        digits = (torch.split(torch.cat(pair, -2), counts) for pair in zip(high, low, strict=True))
        for factor, integers, units in zip(dithered, *digits, strict=True):
            basis = weights.new_empty(factor.shape)
            for band in _bands(factor.mT):
                terms = _exact_product(integers, factor[..., band]).mul_(units)
                torch.add(terms[:, :rank], terms[:, rank:], out=basis[..., band])
            yield to_integers(basis)


def _gram(integers: Tensor) -> Tensor:
    """Return ``A A^T`` in fp64, from sums that are short enough for fp32."""
    terms = (_exact_product(each, each.mT) for each in torch.split(integers, 2 * MAX_RANK, -1))
    return reduce(Tensor.add_, terms, next(terms).double())


def _inverse_root(gram: Tensor) -> Tensor:
    """Return W with ``W gram W^T = I``, in fp32.

    This is the Newton-Schulz iteration in fixed point, after scaling the vectors to a length of 1.
    Square roots are rounded to integers, which hides their last bit.
    """
    lengths = gram.diagonal(0, -2, -1).sqrt().round_().clamp_(min=1.0).unsqueeze(-2)
    cosines = gram.mul(_ONE).div_(lengths * lengths.mT).round_()
    largest = cosines.abs().sum(-1, keepdim=True).amax(-2, keepdim=True)  # bounds the eigenvalues
    current = cosines.mul_(_ONE).div_(largest).round_()
    weights = step = _step(current, GAINS[0])
    for gain in GAINS[1:]:
        current = _product(_product(step, current), step.mT)
        step = _step(current, gain)
        weights = _product(step, weights)
    return weights.div_(lengths * largest.mul_(_ONE).sqrt_().round_()).float()


def _step(gram: Tensor, gain: float) -> Tensor:
    """Return the matrix that takes each singular value s to ``(3 gain s - (gain s)^3) / 2``."""
    step = gram.mul(-gain * gain * gain / 2).round_()
    step.diagonal(0, -2, -1).add_(round(1.5 * gain * _ONE))
    return step


def _product(first: Tensor, second: Tensor) -> Tensor:
    """Multiply in fixed point. ``baddbmm`` scales in the same launch, and here adds nothing."""
    return torch.baddbmm(first, first, second, beta=0, alpha=1 / _ONE).round_()


def _dithered(factor: Tensor) -> Tensor:
    """Add fixed random signs, which are made anew only when the rank has doubled."""
    rank, length = factor.shape[-2:]
    signs = _signs(1 << (rank - 1).bit_length(), length, factor.device)[:rank]
    return factor.clamp(DITHER - LEVELS, LEVELS - DITHER).add_(signs)


@lru_cache(maxsize=256)
def _signs(rank: int, length: int, device: torch.device) -> Tensor:
    generator = np.random.RandomState(0)  # NumPy never changes its numbers
    rows = [generator.choice(np.array([-DITHER, DITHER], np.int8), length) for _ in range(rank)]
    return start_copy_to_device(np.stack(rows), device)  # all at once, it would draw them in int64
