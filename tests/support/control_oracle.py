"""What a control that knew the exact distance would have done, round by round.

Over a fixed symmetric W, q exchanges multiply what the workers differ by in the graph mode of
eigenvalue l by ``P_q(l)``. The energies of the modes before a round thus give the exact distance
after any q, ``Xi_q^2 = (1/n) sum_k P_q(l_k)^2 e_k``, and the fewest exchanges that meet the target,
without making any of them. The oracle judges the trajectory that the real control took.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from consensus_opt.rounds.monitoring.telemetry import RoundRecord
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.topology.polynomial_gossip import polynomial_exchanges
from consensus_opt.transports import Pending, StackedTransport

Array = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Judged:
    """One controlled round.

    Attributes:
        made: Exchanges that were made.
        needed: The fewest that meet the target; None where `max_exchanges` do not.
        held: Whether the exact distance after the round met the target.
    """

    made: int
    needed: int | None
    held: bool


class Oracle:
    """Judges the controlled rounds of stacked workers; a telemetry sink.

    Args:
        mixing: The symmetric W.
        max_exchanges: Most exchanges in a round.
        accelerated: Whether exchanges made together are.
    """

    def __init__(self, mixing: MixingMatrix, max_exchanges: int, accelerated: bool) -> None:
        self.judged: list[Judged] = []
        self._max_exchanges, self._accelerated, self._mixing = max_exchanges, accelerated, mixing
        self._modes = np.linalg.eigh(mixing.weights)[1][:, :-1]
        self._table = np.stack([self._factors(q) for q in range(1, max_exchanges + 1)])
        self._energies: Array | None = None
        self._left = np.ones(0)

    def see(self, flat: Tensor, mixing: MixingMatrix) -> None:
        """Take note of an exchange that parameters of shape (n, P) are about to make."""
        if self._energies is None:
            modes = torch.from_numpy(self._modes).to(flat.dtype)
            self._energies = (modes.T @ flat).double().square().sum(1).numpy()
            self._left = np.ones(len(modes.T))
        self._left = self._left * self._factors_of(mixing)

    def __call__(self, record: RoundRecord) -> None:
        """Judge the round that has ended."""
        energies, self._energies = self._energies, None
        if energies is None or record.target is None:
            return
        n = self._mixing.n
        reached = np.sqrt(self._table**2 @ energies / n) <= record.target
        needed = int(np.argmax(reached)) + 1 if reached.any() else None
        exact = float(np.sqrt(self._left**2 @ energies / n))
        self.judged.append(Judged(record.exchanges, needed, exact <= record.target))

    def _factors(self, exchanges: int) -> Array:
        """P(l) of each mode but the mean, in the order of `_modes`."""
        matrices = [self._mixing] * exchanges
        if self._accelerated:
            matrices = list(polynomial_exchanges(self._mixing, exchanges))
        factors: Array = np.prod([self._factors_of(each) for each in matrices], axis=0)
        return factors

    def _factors_of(self, mixing: MixingMatrix) -> Array:
        factors: Array = (self._modes * (mixing.weights @ self._modes)).sum(0)
        return factors


class WatchedTransport(StackedTransport):
    """Stacked workers that show an oracle what they are about to exchange."""

    def __init__(self, n: int, oracle: Oracle) -> None:
        super().__init__(n)
        self._oracle = oracle

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        """Show, then exchange."""
        self._oracle.see(flat, mixing)
        return super().start_exchange(flat, mixing, out)
