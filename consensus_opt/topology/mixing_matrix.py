"""Mixing matrices: the weights of one gossip exchange, and its spectral gap.

A rank's sends and receives are derived from one matrix, so every send has a matching receive.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Matrix = npt.NDArray[np.float64]

_SUM_TOLERANCE = 1e-9


def check_limit(size: int, limit: int, name: str, advice: str) -> None:
    """Raise ``ValueError`` for a size that would exhaust memory or take hours."""
    if size > limit:
        raise ValueError(f"{name} is {size:,}; the limit is {limit:,}; {advice}")


@dataclass(frozen=True, eq=False)
class MixingMatrix:
    """One exchange: x_m <- sum_j W[m, j] x_j. Row m weighs what worker m keeps and receives.

    Attributes:
        weights: W, (n, n) float64, read-only. Rows and columns sum to 1, so the mean is kept.

    Raises:
        ValueError: If a row or column of W does not sum to 1, as where W is not square.
    """

    weights: Matrix

    def __post_init__(self) -> None:
        weights = np.array(self.weights, dtype=np.float64)
        for axis, line in ((1, "row"), (0, "column")):
            sums = weights.sum(axis=axis)
            worst = int(np.argmax(np.abs(sums - 1.0)))
            if not abs(sums[worst] - 1.0) <= _SUM_TOLERANCE:  # also where it is NaN
                raise ValueError(
                    f"{line} {worst} of the mixing matrix sums to {sums[worst]:.12g}; rows and "
                    f"columns must sum to 1 within {_SUM_TOLERANCE:g} or the mean drifts; put the "
                    "difference on the diagonal if W is symmetric, or use FromGraph(graph)"
                )
        weights.setflags(write=False)
        object.__setattr__(self, "weights", weights)

    @property
    def n(self) -> int:
        """Number of workers."""
        return len(self.weights)

    @property
    def messages(self) -> int:
        """Total number of messages in one exchange: the non-zeros off the diagonal."""
        return int(np.count_nonzero(self.weights) - np.count_nonzero(self.weights.diagonal()))

    def receives(self, rank: int) -> tuple[tuple[int, float], ...]:
        """Return the (peer, weight) pairs that ``rank`` mixes in, ascending, without itself."""
        row = self.weights[rank]
        return tuple((int(j), float(row[j])) for j in np.flatnonzero(row) if j != rank)

    def sends(self, rank: int) -> tuple[int, ...]:
        """Return the peers that mix in what ``rank`` sends, ascending, without itself."""
        return tuple(int(m) for m in np.flatnonzero(self.weights[:, rank]) if m != rank)

    @property
    def lambda_2(self) -> float:
        """Second largest modulus of an eigenvalue (1 - spectral gap); O(n^3), for n <= 8,192."""
        check_spectrum_size(self, "read lambda_2 of a smaller graph, or pass a named topology")
        centred = self.weights - 1.0 / self.n
        is_symmetric = np.array_equal(centred, centred.T)
        values = np.linalg.eigvalsh(centred) if is_symmetric else np.linalg.eigvals(centred)
        return min(float(np.abs(values).max()), 1.0)


def check_spectrum_size(mixing: MixingMatrix, advice: str) -> None:
    """Raise ``ValueError`` if the matrix is too large for its eigenvalues to be computed."""
    check_limit(mixing.n, 8_192, "the number of workers for eigenvalues", advice)
