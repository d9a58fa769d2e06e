"""Accelerated gossip: faster mixing from the same number of exchanges, by polynomials of W.

``q`` exchanges with one matrix W multiply the graph mode of eigenvalue l by ``l^q``. Any
polynomial P of degree q with ``P(1) = 1`` keeps the mean just as well and costs the same messages.
With its roots r_j it is a product of exchanges with the matrices

    W_j = (W - r_j I) / (1 - r_j),

each over the edges of W and with rows and columns that sum to 1: plain gossip, with other weights.

Which P? Chebyshev's is best for the worst mode, and poor on the others until q is large (on a ring
of 32 it loses to plain gossip below 10 exchanges). Noise excites all modes equally in every
round: in steady state a mode holds ``P(l)^2 / (1 - P(l)^2)`` of the energy that a round adds to it,
and the sum over the modes is the squared consensus distance. The polynomial here minimizes that sum
for the given spectrum; it is never worse than plain or Chebyshev gossip in that sense, and
exact once q reaches the number of distinct eigenvalues. (The choice of P is ours; that of Chebyshev
is classical.)
"""

from functools import lru_cache, reduce

import numpy as np
import numpy.typing as npt
from numpy.polynomial import chebyshev

from consensus_opt.topology.mixing_matrix import (
    Matrix,
    MixingMatrix,
    check_limit,
    check_spectrum_size,
)

Vector = npt.NDArray[np.float64]

_SWEEPS = 60


@lru_cache(maxsize=64)
def polynomial_exchanges(mixing: MixingMatrix, exchanges: int) -> tuple[MixingMatrix, ...]:
    """Return the matrices of the exchanges: at most 4,096, over at most 8,192 workers.

    W must be connected and symmetric: otherwise its eigenvectors are not orthogonal.
    """
    check_spectrum_size(mixing, "set accelerated=False")
    check_limit(exchanges, 4_096, "the number of accelerated exchanges", "set exchanges=4")
    weights, identity = mixing.weights, np.eye(mixing.n)
    others = np.linalg.eigvalsh(weights)[:-1].astype(np.float64)
    roots = polynomial_roots(others, exchanges) if len(others) else np.zeros(exchanges)
    ordered = _in_stable_order(roots)
    return tuple(MixingMatrix((weights - r * identity) / (1 - r)) for r in ordered)


@lru_cache(maxsize=64)
def polynomial(mixing: MixingMatrix, exchanges: int) -> Matrix:
    """Return P(W): the product of the exchanges' matrices, or I for no exchange."""
    matrices = polynomial_exchanges(mixing, exchanges) if exchanges else ()
    return reduce(np.matmul, (each.weights for each in reversed(matrices)), np.eye(mixing.n))


def polynomial_roots(modes: Vector, degree: int) -> Vector:
    """Return the roots of the polynomial with the smallest stationary distance.

    Starting from Chebyshev's, each sweep minimizes ``sum_i w_i P(l_i)^2`` under ``P(1) = 1``.
    The weights converge to ``1 / (1 - P(l_i)^2)^2``, where the gradient of the stationary distance
    vanishes. Their update is damped to a quarter, in log space, because a full one overshoots.
    """
    distinct = modes[np.r_[True, np.diff(modes) > 1e-9]]
    if degree >= len(distinct):
        rest = np.full(degree - len(distinct), distinct.mean())
        return np.concatenate([distinct, rest])
    low, high = modes[0], modes[-1]
    basis = chebyshev.chebvander((2 * modes - low - high) / (high - low), degree)
    at_one = chebyshev.chebvander([(2 - low - high) / (high - low)], degree)[0]
    best = solution = np.eye(degree + 1)[degree] / at_one[degree]
    importance = _slopes(basis @ solution)
    for _ in range(_SWEEPS):
        gram = basis.T @ (importance[:, None] * basis)
        solution = np.linalg.lstsq(gram, at_one, rcond=None)[0]
        solution /= solution @ at_one
        if _stationary_distance(basis @ solution) < _stationary_distance(basis @ best):
            best = solution
        importance = importance**0.75 * _slopes(basis @ solution) ** 0.25
    roots = np.real(chebyshev.chebroots(best))
    return np.asarray((roots * (high - low) + low + high) / 2, dtype=np.float64)


def _in_stable_order(roots: Vector) -> Vector:
    """Order the roots so that rounding errors of an exchange are not amplified by later ones.

    The exchange of a root near 1 magnifies other modes a hundredfold. It comes first, when it
    magnifies differences between workers and no rounding errors yet; after it Leja's order (each
    root the farthest, as a product of distances, from those before) keeps growth low.
    """
    left = sorted(roots)
    ordered = [left.pop()]
    while left:
        distances = np.abs(np.subtract.outer(left, ordered)).prod(axis=1)
        ordered.append(left.pop(int(np.argmax(distances))))
    return np.array(ordered)


def _stationary_distance(factors: Vector) -> float:
    squares = np.minimum(factors**2, 1 - 1e-12)
    return float(np.sqrt(np.mean(squares / (1 - squares))))


def _slopes(factors: Vector) -> Vector:
    """Return how fast stationary energies ``s / (1 - s)`` grow with ``s``, the factors squared."""
    return 1 / (1 - np.minimum(factors**2, 1 - 1e-9)) ** 2
