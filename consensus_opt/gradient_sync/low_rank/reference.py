"""``low_rank_gradients()`` for one matrix, in plain loops, without rounding or control."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.bases import SCALE_FLOOR, SCALE_RATE, SENT_SHARE
from consensus_opt.gradient_sync.low_rank.group import SMOOTHING


@dataclass
class Side:
    """What all workers know of the rows, or of the columns, of a matrix.

    Attributes:
        basis: Orthonormal vectors, each as long as the side.
        squares: The mean square of each row or column, relative to that of all.
    """

    basis: list[Tensor]
    squares: Tensor

    @property
    def sizes(self) -> Tensor:
        return (self.squares + SCALE_FLOOR).sqrt()

    @property
    def scales(self) -> Tensor:
        """The sizes, rounded to powers of two."""
        return 2 ** (self.sizes.log2() + 0.5).floor()

    def follow(self, factor: Sequence[Tensor]) -> None:
        """Take the next basis and the next scales from the mean factor along this side."""
        latest = self.scales**2 * sum((vector / vector.abs().max()) ** 2 for vector in factor)
        self.squares = (1 - SCALE_RATE) * self.squares + SCALE_RATE * latest / latest.mean()
        self.basis = []
        for vector in factor:
            for earlier in self.basis:
                vector = vector - (vector @ earlier) * earlier
            self.basis.append(vector / vector.norm())


@dataclass
class Reference:
    """One matrix on all workers, each of which has a residual and an offset."""

    rows: Side
    columns: Side
    residuals: list[Tensor]
    offsets: list[Tensor]

    def exchange(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return the gradient that all workers get, given those at ``weights - offset``."""
        scales = torch.outer(self.rows.scales, self.columns.scales)
        sent = []
        for residual, gradient in zip(self.residuals, gradients, strict=True):
            wanted = (residual + gradient) / scales
            left = wanted
            for vector in self.columns.basis:
                left = left - SENT_SHARE * torch.outer(left @ vector, vector)
            for vector in self.rows.basis:
                left = left - SENT_SHARE * torch.outer(vector, vector @ left)
            residual.copy_(left * scales)
            sent.append((wanted - left) * scales)
        return torch.stack(sent).mean(0)

    def look_ahead(self, worker: int, reach: float, is_adaptive: bool) -> None:
        """Move a worker's offset toward where its residual is going to take the weights."""
        ahead = reach * self.residuals[worker]
        if is_adaptive:
            ahead = ahead / torch.outer(self.rows.sizes, self.columns.sizes)
        self.offsets[worker].mul_(SMOOTHING).add_((1 - SMOOTHING) * ahead)
