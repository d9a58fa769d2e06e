"""Exchanges on a ring that leave an eighth of the distance: plain, Chebyshev's, and ours."""

import math

import numpy as np
import pytest

from consensus_opt.topology import topology
from consensus_opt.topology.mixing_matrix import Matrix, MixingMatrix
from consensus_opt.topology.polynomial_gossip import polynomial, polynomial_exchanges


def product(name: str, mixing: MixingMatrix, q: int) -> Matrix:
    """What q exchanges do, as one matrix."""
    weights = mixing.weights
    if name == "plain":
        return np.linalg.matrix_power(weights, q)
    if name == "ours":
        result = np.eye(mixing.n)
        for each in polynomial_exchanges(mixing, q):
            result = each.weights @ result
        return result
    low, high = np.linalg.eigvalsh(weights)[[0, -2]]
    mapped, at_one = (
        (2 * x - (low + high) * one) / (high - low)
        for x, one in ((weights, np.eye(mixing.n)), (1, 1))
    )
    before, now, before_one, now_one = np.eye(mixing.n), mapped, 1.0, at_one
    for _ in range(q - 1):  # T_{k+1} = 2 x T_k - T_{k-1}
        before, now = now, 2 * mapped @ now - before
        before_one, now_one = now_one, 2 * at_one * now_one - before_one
    return now / now_one


@pytest.mark.parametrize("n", [5, 16, 32])
def test_the_polynomial_is_the_product_of_its_exchanges(n: int) -> None:
    mixing = topology("ring").mixing(n)
    for q in range(1, n // 2 + 1):
        np.testing.assert_allclose(polynomial(mixing, q), product("ours", mixing, q), atol=1e-9)


@pytest.mark.parametrize(
    ("name", "random", "worst"), [("plain", 21, 40), ("Chebyshev", 7, 8), ("ours", 6, 7)]
)
def test_the_fewest_exchanges_of_16_workers(name: str, random: int, worst: int) -> None:
    mixing = topology("ring").mixing(16)
    for needed, norm, scale in ((random, "fro", math.sqrt(15)), (worst, 2, 1)):
        left = [product(name, mixing, q) - 1 / 16 for q in range(1, needed + 1)]
        *fewer, enough = (np.linalg.norm(rest, norm) / scale for rest in left)
        assert enough <= 1 / 8 < min(fewer)
