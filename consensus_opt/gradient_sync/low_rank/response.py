"""Learns from a sample of each matrix how the optimizer responds to its gradient.

Nothing reads the optimizer's state or its settings, so any optimizer is served, and clipping and a
loss scale are part of the response. The move of the weights is fitted by least squares as::

    move = (a * gradient + b * moving average of the gradients) / divisor

The *reach* ``a + b`` is how far one unit of gradient moves a weight in the end. The divisor is 1,
as under SGD, or the scale of the weight's row and column, as under Adam, whichever fits better. A
third divisor, the usual size of each single gradient, would take too much memory to be used.
It only tells whether the optimizer treats each weight by itself, which Muon does not.

Tensors have the shape ``(workers, matrices, ...)``, and the host never reads one in a step.
"""

from typing import NamedTuple

import torch
from torch import Tensor

SAMPLE_SIDE = 32
"""The sample of a matrix is a grid of so many rows and columns."""
AVERAGE_RATE = 0.1
"""The weight of the latest gradient in their moving average, as in the usual momentum."""
SQUARES_RATE = 0.02
"""The weight of the latest gradient in the moving average of the squared gradients."""
FIT_RATE = 0.2
"""The weight of the latest step in the fit, which has to follow a warm-up."""
MAX_REACH = 8.0
"""Caps the reach: in all, a gradient moves a weight at most as far as this many steps do."""
SPIKE = 16.0
"""A gradient is a spike if its square exceeds the usual one by this factor."""
RIDGE = 1.001
_TINY = 1e-37


class Samples(NamedTuple):
    """The values of one pass at the sampled positions of each matrix.

    Attributes:
        own: The worker's own gradients.
        mean: The averaged gradients.
        weights: The weights without offsets; None if the pass bypassed the wrapped modules.
        scales: The product of the scales of each position's row and column.
    """

    own: Tensor
    mean: Tensor
    weights: Tensor | None
    scales: Tensor


class Measures(NamedTuple):
    """What a worker has measured of each matrix in some passes.

    Attributes:
        lag: The squared norm of the residual over that of a gradient. If gradients are mostly
            noise, this is the number of steps for which they wait.
        distance: The square of the move that the residual will cause, relative to the weights.
        step: The square of the move that one gradient causes, relative to the weights.
        steady: The share of the worker's deviation from the mean gradient that persists.
        updated: The share of the passes after which the weights went down their gradient.
        explained: The share of the moves that the best fit and the weights' rounding explain.
        masked: The share of the weights that are zero or had no gradient, among those whose row
            and column had one.
    """

    lag: Tensor
    distance: Tensor
    step: Tensor
    steady: Tensor
    updated: Tensor
    explained: Tensor
    masked: Tensor


class Response:
    """Fits the optimizer's response for each worker and matrix; ``dtype`` is the weights'.

    Attributes:
        reach: For each matrix, how far one unit of gradient moves a weight in the end.
        is_adaptive: For each matrix, whether the fit divides by the scales, as for Adam.
        kept: The share of the residual to keep. It is below 1 after a spike of the gradient. The
            script clips or skips a spike, so its remainder must not leak into later steps.
    """

    def __init__(
        self, workers: int, matrices: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        self._rounding = torch.finfo(dtype).eps ** 2 / 12  # its share in the square of a weight
        self.reach = torch.zeros(workers, matrices, dtype=torch.float32, device=device)
        self.is_adaptive = self.reach.bool()
        self.kept = self.reach + 1
        self._usual = self.reach.clone()  # the square of the worker's scaled gradient
        self._products = self.reach.new_zeros(workers, matrices, 7, 7)
        self._explained = self.reach.new_zeros(workers, matrices, 3)
        self._average = self.reach.new_zeros(workers, matrices, SAMPLE_SIDE**2)
        self._squares = self._average.clone()
        self._last: Samples | None = None
        self._sums = self.reach.new_zeros(3, *self._average.shape)
        self._updates = self.reach.clone()
        self._passes = 0
        self._moves = 0

    @property
    def gain(self) -> Tensor:
        """The share of its residual by which a worker looks ahead.

        A worker's residual is only an estimate of the mean residual. The estimate is poor if little
        of the workers' gradients survives averaging: with n workers and pure noise, ``1 / n`` does.
        """
        surviving = self._products[..., 2, 2] / self._usual.clamp(min=_TINY)
        return surviving.mul_(2).sqrt_().clamp_(max=1)

    def add(self, samples: Samples) -> None:
        """Add the samples of a pass, and fit the move of the weights since the pass before."""
        gradients = torch.stack([samples.own, samples.mean]).nan_to_num_(0.0, 0.0, 0.0)
        squares = gradients.div(samples.scales).square_().sum(-1).nan_to_num_()
        most = torch.where(self._usual > 0, SPIKE * self._usual, squares)
        kept = (most / squares).nan_to_num_(1.0).clamp_(max=1)
        usual = self._usual.lerp(squares[0] * kept[0], FIT_RATE)
        self._usual = torch.where(self._usual > 0, usual, squares[0])
        own, mean = gradients.mul_(kept.sqrt_()[..., None])
        self.kept = kept[0]

        deviation = own - mean
        self._sums += torch.stack([own.square(), deviation.square(), deviation])
        self._passes += 1
        last, self._last = self._last, samples._replace(own=own, mean=mean)
        if last is None:
            return
        self._average.lerp_(last.mean, AVERAGE_RATE)
        self._squares.lerp_(last.mean.square(), SQUARES_RATE)
        if last.weights is not None and samples.weights is not None:
            self._fit(last, (last.weights - samples.weights).nan_to_num_(0.0, 0.0, 0.0))

    def _fit(self, last: Samples, move: Tensor) -> None:
        """Update the least-squares fit with the ``move`` that followed the gradients ``last``."""
        plain = torch.stack([last.mean, self._average], -2)
        scaled = plain / last.scales.unsqueeze(-2)
        normalized = plain * (self._squares + _TINY).rsqrt_().unsqueeze(-2)
        terms = torch.cat([plain, scaled, normalized, move.unsqueeze(-2)], -2)
        latest = terms @ terms.mT
        self._products.lerp_(latest.nan_to_num_(0.0, 0.0, 0.0), FIT_RATE)
        descends = latest[..., -1, 2:4].amax(-1) > 0
        is_empty = ~last.mean.any(-1)  # as in the pass that finds a matrix's first bases
        self._updates += (descends | is_empty) & last.own.any(-1)
        self._moves += 1

        # The last axis has the divisors. x is the gradient, y its average, and d the move.
        squares = self._products.diagonal(0, -2, -1).mul(RIDGE).add_(_TINY)
        xx, yy, dd = squares[..., 0:-1:2], squares[..., 1:-1:2], squares[..., -1:]
        xy = self._products.diagonal(1, -2, -1)[..., ::2]
        xd, yd = self._products[..., -1, 0:-1:2], self._products[..., -1, 1:-1:2]
        slope = xy / xx
        b = (yd - slope * xd) / (yy - slope * xy)
        a = xd / xx - b * slope
        self._explained = explained = a * xd + b * yd
        reach = torch.minimum(a + b, MAX_REACH * (dd / xx).sqrt_()).nan_to_num_(0.0, 0.0, 0.0)
        self.is_adaptive = explained[..., 1] > explained[..., 0]
        self.reach = torch.where(self.is_adaptive, reach[..., 1], reach[..., 0]).clamp_(min=0)

    def take_measures(self, residuals: Tensor) -> Tensor:
        """Return the stacked ``Measures`` since the last call, given the residuals' samples."""
        assert self._last is not None
        scales, weights = self._last.scales, self._last.weights
        squares, deviations, drift = self._sums / self._passes
        reach = self.reach[..., None] / torch.where(self.is_adaptive[..., None], scales, 1.0)
        size = torch.nan if weights is None else weights.square().sum(-1)

        def total(values: Tensor) -> Tensor:
            return (values / scales.square()).sum(-1)

        aligned = total(drift.square()) / total(deviations)  # 1 / passes for noise
        grid = (squares > 0).unflatten(-1, (SAMPLE_SIDE, SAMPLE_SIDE))
        is_live = grid.any(-1, keepdim=True) & grid.any(-2, keepdim=True)
        is_hole = ~grid if weights is None else ~grid | (weights == 0).view_as(grid)
        measures = Measures(
            lag=total(residuals.square()) / total(squares),
            distance=(reach * residuals).square_().sum(-1) / size,
            step=(reach * squares.sqrt()).square_().sum(-1) / size,
            steady=(aligned * self._passes - 1) / max(self._passes - 1, 1),
            updated=self._updates / max(self._moves, 1),
            explained=(self._explained.amax(-1) + self._rounding * size)
            / self._products[..., -1, -1],
            masked=(is_live & is_hole).sum((-2, -1)) / is_live.sum((-2, -1)),
        )
        self._sums.zero_()
        self._updates.zero_()
        self._passes = self._moves = 0
        return torch.stack(measures, 1)
