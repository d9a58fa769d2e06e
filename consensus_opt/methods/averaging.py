"""How the consensus variable x_C is formed from the other workers.

Each average is a value that names the mixing matrices of a round; all of them are elementwise, so
that every bucket is averaged by itself.
"""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, repeat
from typing import ClassVar

import numpy as np
from torch import Tensor

from consensus_opt.errors import real
from consensus_opt.topology.graphs import Topology
from consensus_opt.topology.mixing_matrix import Matrix, MixingMatrix, check_spectrum_size
from consensus_opt.topology.polynomial_gossip import polynomial, polynomial_exchanges


@dataclass(frozen=True)
class AllReduce:
    """The mean of all workers, ``x_C = x_A``, by an all-reduce; has the interface of ``Gossip``."""

    def validate(self, size: int) -> None:
        """Accept any number of workers."""

    def matrices(
        self, size: int, first: int, exchanges: int = 1, nonnegative: bool = False
    ) -> None:
        """Return None, which stands for one all-reduce."""

    def forecast(self, values: Matrix, first: int) -> Iterator[Matrix]:
        yield ((values - values.mean(0)) ** 2).mean(0)
        yield from repeat(np.zeros(values.shape[1]))


@dataclass(frozen=True)
class Gossip:
    """A weighted mean over the neighbours in a graph: ``x_C = sum_j W[m, j] x_j``.

    Args:
        topology: The graph and its weights.
        accelerated: Replace the exchanges of a round by the polynomial of W, of the same degree,
            that mixes fastest. It needs a fixed symmetric W.
    """

    topology: Topology
    accelerated: bool = False

    def validate(self, size: int) -> None:
        """Raise ``ValueError`` if the topology does not fit this number of workers."""
        mixing, fixed = self.topology.mixing(size), self.topology.cycle(size) == 1
        if self.accelerated:
            check_spectrum_size(mixing, "set accelerated=False")
        if self.accelerated and not (fixed and np.allclose(mixing.weights, mixing.weights.T)):
            raise ValueError(
                f"{type(self.topology).__name__} is not symmetric or changes over time, and only "
                "a fixed one can be accelerated; use 'ring' or 'torus', or accelerated=False"
            )

    def matrices(
        self, size: int, first: int, exchanges: int = 1, nonnegative: bool = False
    ) -> Sequence[MixingMatrix]:
        """Return the mixing matrices of a round of so many exchanges, among ``size`` workers.

        ``first`` is the number of exchanges so far: the phase of a time-varying topology. Squared
        moments must not fall below 0, and so need ``nonnegative`` weights.
        """
        if self.accelerated and not nonnegative:
            return polynomial_exchanges(self.topology.mixing(size, first), exchanges)
        return [self.topology.mixing(size, first + k) for k in range(exchanges)]

    def forecast(self, values: Matrix, first: int) -> Iterator[Matrix]:
        """Yield the mean squared differences from the mean, (K,), after 0, 1, 2, ... exchanges.

        They are those of K linear functions of the parameters, ``values`` of shape (n, K).
        """
        left = values - values.mean(0)
        if not self.accelerated:
            for phase in count(first):
                yield (left**2).mean(0)
                left = self.topology.mixing(len(left), phase).weights @ left
        mixing = self.topology.mixing(len(left), first)
        for exchanges in count():
            yield ((polynomial(mixing, exchanges) @ left) ** 2).mean(0)


class Weighted(AllReduce):
    """A mean that weights workers by a statistic measured since the last round.

    Attributes:
        by: What is measured: "loss", or "gradients", which stands for ``||g||^2``.
    """

    by: ClassVar[str]

    @abstractmethod
    def weights(self, measured: Matrix) -> Matrix:
        """Return the weights from the workers' means over the steps, both (n,); their sum is 1."""


@dataclass(frozen=True)
class Leader(Weighted):
    """The worker whose training loss was lowest since the last round (LSGD).

    The loss comes from a closure, or from ``optimizer.report_loss(loss)``. A push is away from the
    leader, because DPPF's paper found that a push from the mean does not converge.

    Source: Teng et al., NeurIPS 2019, arXiv 1905.10395, without their pull between rounds.
    """

    by = "loss"

    def weights(self, measured: Matrix) -> Matrix:
        weights: Matrix = np.eye(1, len(measured), int(np.argmin(measured)))[0]
        return weights


@dataclass(frozen=True)
class FlatMean(Weighted):
    """The mean weighted by ``1 / ||g_m||``, the norm of gradients since the last round (MGRAWA).

    Source: Dimlioglu & Choromanska, GRAWA, AISTATS 2024, arXiv 2403.04206.
    """

    by = "gradients"

    def weights(self, measured: Matrix) -> Matrix:
        inverse: Matrix = 1 / np.clip(measured, 1e-60, 1e60) ** 0.5
        inverse /= inverse.sum()
        return inverse


@dataclass(frozen=True)
class MovingCentre(AllReduce):
    """A centre that follows the mean: ``c <- (1 - rate) c + rate x_A`` after each round (EASGD).

    It takes the memory of one more model. Source: Zhang et al., NeurIPS 2015, arXiv 1412.6651.
    """

    rate: float = 0.43
    keeps = ("centre",)

    def target(self, mean: Tensor, centre: Tensor) -> Tensor:
        """Return x_C for one bucket, from the mean x_A and the values that ``keeps`` names."""
        return centre

    def update(self, mean: Tensor, centre: Tensor) -> None:
        """Update those buffers in place, after the workers have moved."""
        centre.lerp_(mean, self.rate)

    def __post_init__(self) -> None:
        text = f"the centre's rate is {self.rate!r}; it must lie in (0, 1]; write easgd(rate=0.43)"
        if not 0 < real(self.rate, text) <= 1:
            raise ValueError(text)


Average = AllReduce | Gossip
