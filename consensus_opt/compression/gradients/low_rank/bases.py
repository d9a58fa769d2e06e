"""The bases and the scales of low-rank gradients, which follow from the last mean factors.

The mean factor along a matrix's rows, made orthogonal, is the next basis of that side, and the same
holds for the columns. So each step is one iteration of the power method, as in PowerSGD (Vogels et
al., NeurIPS 2019). Before that, each row and each column is divided by its usual size.

All ranks have to get the same bits, and matrix products differ in their last bits between
processors and libraries. So whatever a receiver uses is made of small integers, whose sums are
exact in any order, of powers of two, and of single operations that IEEE 754 rounds alike anywhere.
"""

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.sides import CHUNK, Sides, in_chunks
from consensus_opt.compression.parameters.factors import LEVELS, to_integers
from consensus_opt.transports.tensors import start_copy_to_device

MAX_RANK = 128
MAX_SIDE = 1 << 19
FACTOR_LEVELS = 63
"""Factors are rounded to this many levels, so that inner products fit int32 up to ``MAX_SIDE``."""
SCALE_RATE = 0.05
"""The weight of the latest step in the mean square of a row or a column."""
SCALE_FLOOR = 0.03
"""Added to each mean square, which is 1 on average, so that no row is magnified unduly."""
SENT_SHARE = 0.86
"""The share of its projection that a worker sends; the rest stays in the residual.

Gradients that have waited arrive in bursts, and rounding adds noise. With whole projections the
square of the mean would be a tenth above the true gradient's, which slows Adam and trips limits.
"""
DEPENDENT = 2.0**-10
"""A vector is dropped if less than this share of its squared length is new to the basis."""
TINY = 1e-30


def eliminate(grams: Tensor) -> Tensor:
    """Return the lower triangular matrices that make vectors with these inner products orthogonal.

    This is Gaussian elimination. The row of a vector that depends on the earlier ones is zero.
    """
    count, rank, _ = grams.shape
    identity = torch.eye(rank, dtype=grams.dtype, device=grams.device).expand(count, -1, -1)
    both = torch.cat([grams, identity], 2)
    least = grams.diagonal(0, 1, 2) * DEPENDENT
    for k in range(rank):
        rest = both[:, k:, k : rank + k + 1]  # the other columns are finished, or still zero
        row, below = rest[:, :1], rest[:, 1:]
        pivot = row[:, :, :1].clone()
        is_independent = pivot > least[:, k, None, None]
        row *= is_independent
        below -= below[:, :, :1] / torch.where(is_independent, pivot, 1.0) * row
    return both[:, :, rank:]


class Bases:
    """The bases and scales of the sides of some matrices, which are the same on all workers.

    Attributes:
        squares: The mean square of each row and column, relative to the others of its side.
        scales: For each row and column, the power of two nearest to the root of its mean square.
        vectors: Orthogonal vectors of integers, with each entry multiplied by its scale.
        projectors: What a sender multiplies by to get the coefficients of ``vectors``. A vector
            that is still zero has random signs here, from which the power method can start. Its
            coefficients take nothing from the residual, so a row without gradient stays zero.
    """

    def __init__(self, sides: Sides) -> None:
        self._sides = sides
        self._ranks: list[int] = []
        self.squares = torch.ones(sides.length, dtype=torch.float32, device=sides.device)
        self.scales = torch.ones_like(self.squares)
        self.vectors = self.projectors = self.squares.new_empty(0, sides.length)

    @property
    def smooth_scales(self) -> Tensor:
        """The scales before they are rounded."""
        return (self.squares + SCALE_FLOOR).sqrt_()

    def follow(self, factors: Tensor, ranks: Sequence[int] = ()) -> None:
        """Make the next bases and scales from the mean factors, of the shape ``(rank, length)``.

        Each matrix gets as many vectors as ``ranks`` says, and by default as many as ``factors``.
        """
        ranks = list(ranks) or [len(factors)] * len(self._sides.shapes)
        if ranks != self._ranks:
            self._ranks = ranks
            self.vectors, self.projectors = torch.zeros_like(factors), torch.zeros_like(factors)
            self._arrange()
        self._follow(factors)

    def _arrange(self) -> None:
        """Sort the matrices into sets of equal rank, so that none is padded to a higher rank."""
        sides = self._sides
        self._by_rank: dict[int, tuple[Sides, Tensor]] = {}
        for rank in set(self._ranks) - {0}:
            numbers = [number for number, each in enumerate(self._ranks) if each == rank]
            chunks = np.concatenate([sides.chunks(number, 1) for number in numbers])
            own = Sides([sides.shapes[number] for number in numbers], sides.device)
            self._by_rank[rank] = own, start_copy_to_device(chunks, sides.device)

    def _follow(self, factors: Tensor) -> None:
        for rank, (sides, chunks) in self._by_rank.items():
            finite = in_chunks(factors[:rank]).index_select(0, chunks).nan_to_num_(0.0, 0.0, 0.0)
            integers = _rounded(sides, finite, FACTOR_LEVELS)
            scales = self._follow_squares(sides, chunks, integers)[:, None]

            grams = sides.sum(torch.bmm(integers, integers.mT).int()).float()
            basis = _rounded(sides, _combined(sides, eliminate(grams), integers), LEVELS)
            lengths = sides.spread(sides.sum(basis.square().sum(2, keepdim=True).long())).float()
            probes = in_chunks(self._signs[:rank]).index_select(0, chunks)
            projectors = torch.where(lengths > 0, basis * SENT_SHARE / lengths, probes)
            in_chunks(self.vectors[:rank]).index_copy_(0, chunks, basis.mul_(scales))
            in_chunks(self.projectors[:rank]).index_copy_(0, chunks, projectors.div_(scales))

    def _follow_squares(self, sides: Sides, chunks: Tensor, integers: Tensor) -> Tensor:
        """Let the scales of some chunks follow the sizes of the factors' entries, and return them.

        A side of zeros keeps its scales.
        """
        all_squares, all_scales = self.squares.view(-1, CHUNK), self.scales.view(-1, CHUNK)
        latest = integers.square().sum(1) * all_scales[chunks].square_()
        totals = sides.sum(latest.ceil().long().sum(1)).float()
        means = sides.spread(totals / sides.sizes)[:, None]
        squares = all_squares[chunks]
        relative = torch.where(means > 0, latest / means, squares)
        squares = squares * (1 - SCALE_RATE) + relative * SCALE_RATE
        # Halving the exponent takes the root, and the offset rounds it to the nearest power of two.
        exponents = (squares + SCALE_FLOOR).view(torch.int32) >> 23
        scales = ((exponents + 128) >> 1 << 23).view(torch.float32)
        all_squares.index_copy_(0, chunks, squares)
        all_scales.index_copy_(0, chunks, scales)
        return scales

    @cached_property
    def _signs(self) -> Tensor:
        """Random signs for every vector; they overlap in memory, shifted against each other."""
        generator = np.random.RandomState(0)  # NumPy never changes its numbers
        length = self._sides.length
        signs = generator.choice(np.float32([-1, 1]) / 2**12, length + MAX_RANK)
        return start_copy_to_device(signs, self._sides.device).unfold(0, length, 1)


def _rounded(sides: Sides, chunks: Tensor, levels: int) -> Tensor:
    """Round each vector in place to integers, of which the largest has the magnitude ``levels``."""
    largest = sides.largest(chunks.abs().amax(2)).clamp_(min=TINY)
    return chunks.div_(largest[..., None]).mul_(levels).round_()


def _combined(sides: Sides, weights: Tensor, integers: Tensor) -> Tensor:
    """Return the linear combinations of each side's vectors with these weights.

    The products must be exact, so the weights are rounded to integers. Because the terms largely
    cancel, one integer is too coarse, and a second one holds the remainder.
    """
    high = to_integers(weights)
    low = to_integers(weights - high.integers * high.units)
    digits = sides.spread(torch.cat([high.integers, low.integers], 1).float())
    units = sides.spread(torch.cat([high.units, low.units], 1))
    first, second = torch.bmm(digits, integers).mul_(units).chunk(2, 1)
    return first + second
