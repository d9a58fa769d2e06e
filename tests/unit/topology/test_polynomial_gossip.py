"""Accelerated gossip, against the polynomial that it stands for, computed from eigenvalues."""

from functools import reduce
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from numpy.polynomial import Chebyshev
from torch import nn

from consensus_opt import (
    ConsensusOptimizer,
    MixingMatrix,
    StackedTransport,
    consensus_control,
    gossip_sgd,
)
from consensus_opt.methods.averaging import Gossip
from consensus_opt.topology import topology
from consensus_opt.topology.polynomial_gossip import polynomial, polynomial_exchanges
from tests.support.problems import random_rows, stacked
from tests.support.thoroughness import examples

Vector = npt.NDArray[np.float64]
SIZES = {
    "ring": [4, 5, 8, 16, 31, 32, 64],
    "torus": [4, 9, 12, 16, 36, 64],
    "star": [4, 7, 16, 64],
    "complete": [4, 16],
}
FITTING = [(name, n) for name, sizes in SIZES.items() for n in sizes]
EXCHANGES = range(1, 13)


def modes_of(mixing: MixingMatrix) -> Vector:
    """Eigenvalues of W without the one of the mean."""
    return np.linalg.eigvalsh(mixing.weights)[:-1]


def product(matrices: tuple[MixingMatrix, ...]) -> Vector:
    total = np.eye(matrices[0].n)
    for matrix in matrices:
        total = matrix.weights @ total
    return total


def rounding_of(matrices: tuple[MixingMatrix, ...]) -> float:
    """Bound the rounding error of their product, to first order.

    A matrix product rounds by at most ``n eps`` times the norms of its factors, and the later
    exchanges multiply that error by their own norm.
    """
    n, weights = matrices[0].n, [matrix.weights for matrix in matrices]

    def norm(factors: list[Vector]) -> float:
        return float(np.linalg.norm(reduce(np.matmul, factors, np.eye(n))))

    gains = (norm(weights[:j]) * norm([w]) * norm(weights[j + 1 :]) for j, w in enumerate(weights))
    return n * np.finfo(np.float64).eps * sum(gains)


def factors_of(total: Vector, mixing: MixingMatrix, rounding: float = 1e-9) -> Vector:
    """What is left of each mode of W."""
    vectors = np.linalg.eigh(mixing.weights)[1][:, :-1]
    left = vectors.T @ total @ vectors
    np.testing.assert_allclose(left, np.diag(np.diag(left)), rtol=0, atol=rounding)
    return np.diag(left)


def stationary_distance(factors: Vector) -> float:
    """Xi where each round adds the same to each mode and then multiplies it by its factor."""
    squares = factors**2
    assert (squares < 1).all()
    return float(np.sqrt(np.mean(squares / (1 - squares))))


def chebyshev_factors(modes: Vector, degree: int) -> Vector:
    middle, half = (modes[-1] + modes[0]) / 2, (modes[-1] - modes[0]) / 2
    basis = Chebyshev.basis(degree)
    return np.asarray(basis((modes - middle) / half) / basis((1 - middle) / half))


@pytest.mark.parametrize(("name", "n"), FITTING)
def test_every_matrix_keeps_the_mean_and_sends_over_the_edges_of_w_alone(name: str, n: int) -> None:
    mixing = topology(name).mixing(n)
    edges = (mixing.weights != 0) | np.eye(n, dtype=bool)
    for exchanges in EXCHANGES:
        matrices = polynomial_exchanges(mixing, exchanges)
        assert len(matrices) == exchanges
        for matrix in matrices:
            weights = matrix.weights
            np.testing.assert_allclose(weights.sum(0), 1, rtol=0, atol=1e-12)
            np.testing.assert_allclose(weights.sum(1), 1, rtol=0, atol=1e-12)
            assert np.array_equal((weights != 0) | np.eye(n, dtype=bool), edges)
            assert matrix.messages == mixing.messages


@pytest.mark.parametrize(("name", "n"), FITTING)
def test_the_product_is_one_polynomial_of_w_that_is_1_at_1(name: str, n: int) -> None:
    mixing = topology(name).mixing(n)
    values, vectors = np.linalg.eigh(mixing.weights)
    for exchanges in EXCHANGES:
        # Each matrix is (W - r I) / (1 - r): its diagonal tells r.
        factors = np.ones_like(values)
        matrices = polynomial_exchanges(mixing, exchanges)
        for matrix in matrices:
            scale = matrix.weights[0, 1] / mixing.weights[0, 1]
            root = 1 - 1 / scale
            expected = scale * (mixing.weights - root * np.eye(n))
            np.testing.assert_allclose(matrix.weights, expected, rtol=0, atol=1e-9)
            factors *= (values - root) / (1 - root)
        assert factors[-1] == pytest.approx(1)
        expected = vectors @ np.diag(factors) @ vectors.T
        np.testing.assert_allclose(product(matrices), expected, rtol=0, atol=1e-8)
        np.testing.assert_allclose(polynomial(mixing, exchanges), product(matrices), atol=1e-9)


@pytest.mark.parametrize(("name", "n"), FITTING)
def test_in_the_long_run_it_is_never_worse_than_plain_or_chebyshev_gossip(
    name: str, n: int
) -> None:
    mixing = topology(name).mixing(n)
    modes = modes_of(mixing)
    for exchanges in EXCHANGES:
        factors = factors_of(product(polynomial_exchanges(mixing, exchanges)), mixing)
        reached = stationary_distance(factors)
        assert reached <= stationary_distance(modes**exchanges) * (1 + 1e-6) + 1e-9
        if np.ptp(modes) > 1e-9:
            chebyshev = stationary_distance(chebyshev_factors(modes, exchanges))
            assert reached <= chebyshev * (1 + 1e-6) + 1e-9


@pytest.mark.parametrize(("n", "gain"), [(16, 2.0), (32, 1.9), (64, 1.9)])
def test_four_exchanges_on_a_ring_bring_about_twice_as_much(n: int, gain: float) -> None:
    mixing = topology("ring").mixing(n)
    plain = stationary_distance(modes_of(mixing) ** 4)
    accelerated = stationary_distance(factors_of(product(polynomial_exchanges(mixing, 4)), mixing))
    assert plain / accelerated > gain


@pytest.mark.parametrize(("norm", "scale", "needed"), [("fro", 15**0.5, 6), (2, 1, 7)])
def test_the_fewest_exchanges_that_leave_an_eighth(norm: Any, scale: float, needed: int) -> None:
    """Of random differences on a ring of 16 and of the worst one; plain gossip takes 21 and 40."""
    mixing = topology("ring").mixing(16)
    left = [polynomial(mixing, q) - 1 / 16 for q in range(1, needed + 1)]
    *fewer, enough = (np.linalg.norm(rest, norm) / scale for rest in left)
    assert enough <= 1 / 8 < min(fewer)


@pytest.mark.parametrize(("name", "n"), [("ring", 16), ("ring", 64), ("torus", 25), ("star", 16)])
@pytest.mark.parametrize("exchanges", [1, 2, 3])
def test_no_small_change_of_the_polynomial_has_a_smaller_stationary_distance(
    name: str, n: int, exchanges: int
) -> None:
    mixing = topology(name).mixing(n)
    modes = modes_of(mixing)
    if exchanges >= len(np.unique(modes.round(9))):
        exchanges = len(np.unique(modes.round(9))) - 1
    factors = factors_of(product(polynomial_exchanges(mixing, exchanges)), mixing)
    rng = np.random.default_rng(0)
    for size in (0.1, 0.03):
        for _ in range(50):
            # (l - 1) times any polynomial of a lower degree leaves P(1) = 1.
            change = np.polynomial.Polynomial(rng.standard_normal(exchanges))(modes) * (modes - 1)
            changed = factors + size * change / np.abs(change).max()
            if (np.abs(changed) < 1).all():
                assert stationary_distance(factors) <= stationary_distance(changed) * 1.0001


# Distinct eigenvalues beside that of the mean: star 1/n..., torus 4x4 sums of cosines, and so on.
@pytest.mark.parametrize(
    ("name", "n", "enough"),
    [
        *[("complete", 8, 1), ("star", 4, 2), ("star", 16, 2), ("star", 64, 2)],
        ("torus", 16, 4),
        *[("ring", 4, 2), ("ring", 8, 4), ("ring", 9, 4)],
    ],
)
def test_it_is_exact_at_the_number_of_distinct_eigenvalues_and_after(
    name: str, n: int, enough: int
) -> None:
    mixing = topology(name).mixing(n)
    assert len(np.unique(modes_of(mixing).round(9))) == enough
    mean = np.full((n, n), 1 / n)
    for exchanges in (enough, enough + 1, enough + 4):
        total = product(polynomial_exchanges(mixing, exchanges))
        np.testing.assert_allclose(total, mean, rtol=0, atol=1e-9)
    if enough > 1:
        total = product(polynomial_exchanges(mixing, enough - 1))
        assert np.abs(total - mean).max() > 1e-3


@pytest.mark.parametrize(("name", "n"), FITTING)
def test_in_fp32_rounding_stays_a_thousandth_of_what_workers_differ_by(name: str, n: int) -> None:
    # Workers that agree to 1%: errors are relative to the parameters.
    rows = 100 + np.random.default_rng(0).standard_normal((n, 50))
    mixing = topology(name).mixing(n)
    for exchanges in (2, 4, 8, 12, 16):
        matrices = polynomial_exchanges(mixing, exchanges)
        error = np.abs(in_fp32(matrices, rows) - product(matrices) @ rows).max() / 100
        plain = (mixing,) * exchanges
        plain_error = np.abs(in_fp32(plain, rows) - product(plain) @ rows).max() / 100
        assert error < 10 * plain_error
        assert error < 5e-6


def in_fp32(matrices: tuple[MixingMatrix, ...], rows: Vector) -> Vector:
    mixed = rows.astype(np.float32)
    for matrix in matrices:
        mixed = matrix.weights.astype(np.float32) @ mixed
    return mixed.astype(np.float64)


@examples(40)
@given(st.integers(3, 14), st.integers(1, 12), st.integers(0, 10**6), st.floats(0.1, 0.9))
@example(n=11, exchanges=10, seed=820874, density=0.1)  # its rounding errors reach 1.8e-9
def test_random_symmetric_matrices_are_mixed_no_worse_than_by_plain_gossip(
    n: int, exchanges: int, seed: int, density: float
) -> None:
    mixing = random_mixing(n, seed, density)
    matrices = polynomial_exchanges(mixing, exchanges)
    total, rounding = product(matrices), rounding_of(matrices)
    np.testing.assert_allclose(total.sum(0), 1, rtol=0, atol=rounding)
    reached = stationary_distance(factors_of(total, mixing, rounding))
    assert reached <= stationary_distance(modes_of(mixing) ** exchanges) * (1 + 1e-6) + rounding


def random_mixing(n: int, seed: int, density: float) -> MixingMatrix:
    """A ring with random chords and random symmetric weights."""
    rng = np.random.default_rng(seed)
    linked = np.triu(rng.random((n, n)) < density, 1)
    linked |= np.triu(np.roll(np.eye(n, dtype=bool), 1, axis=1), 1)
    weights = np.where(linked, 0.1 + rng.random((n, n)), 0)
    weights = (weights + weights.T) / (2 * (weights + weights.T).sum(0).max())
    np.fill_diagonal(weights, 1 - weights.sum(0))
    return MixingMatrix(weights)


# ------------------------------------------------------------------ as part of a method


@pytest.mark.parametrize("name", ["ring", "torus", "star"])
def test_a_round_multiplies_the_workers_by_the_polynomial_and_keeps_their_mean(name: str) -> None:
    rows = random_rows(16, 33, dtype=torch.float64)
    parameter, optimizer = stacked(rows, gossip_sgd(name, exchanges=3, accelerated=True))
    optimizer.step()
    total = product(polynomial_exchanges(topology(name).mixing(16), 3))
    np.testing.assert_allclose(parameter.detach().numpy(), total @ rows.numpy(), atol=1e-12)
    np.testing.assert_allclose(parameter.detach().mean(0), rows.mean(0), rtol=0, atol=1e-14)


@pytest.mark.parametrize("n", [1, 2, 3])
def test_the_smallest_worlds_are_accelerated_too(n: int) -> None:
    rows = random_rows(n, 5, dtype=torch.float64)
    parameter, optimizer = stacked(rows, gossip_sgd("ring", exchanges=2, accelerated=True))
    optimizer.step()
    torch.testing.assert_close(parameter.detach(), rows.mean(0).expand_as(rows))


@pytest.mark.parametrize("name", ["one_peer_exponential", "base2", "exponential"])
def test_a_directed_or_changing_topology_is_refused_at_construction(name: str) -> None:
    with pytest.raises(ValueError, match="accelerated=False") as caught:
        stacked(random_rows(8, 5), gossip_sgd(name, exchanges=2, accelerated=True))
    message = str(caught.value)
    assert name in message or "not symmetric" in message, "what was given"
    assert "fixed" in message, "what is allowed"
    assert "'ring'" in message, "what to write instead"


def test_control_accelerates_undirected_graphs_and_leaves_the_others_plain() -> None:
    accelerated = {
        name: consensus_control(name).average == Gossip(topology(name), accelerated=True)
        for name in ("ring", "torus", "star", "exponential", "one_peer_exponential", "base2")
    }
    assert accelerated == {
        **dict.fromkeys(("ring", "torus", "star"), True),
        **dict.fromkeys(("exponential", "one_peer_exponential", "base2"), False),
    }


def test_squared_moments_are_mixed_by_the_graphs_own_weights_and_never_fall_below_0() -> None:
    parameter = nn.Parameter(torch.zeros(8, 1000))
    inner = torch.optim.Adam([parameter], lr=0.01)
    method = gossip_sgd("ring", 1, 3, state="average", accelerated=True)
    optimizer = ConsensusOptimizer(inner, method, transport=StackedTransport(8))
    parameter.grad = 10 * random_rows(8, 1000) ** 3
    own = (1 - 0.999) * parameter.grad.double() ** 2
    optimizer.step()
    weights = torch.tensor(topology("ring").mixing(8).weights)
    moments = optimizer.state[parameter]["exp_avg_sq"].double()
    assert torch.allclose(moments, torch.linalg.matrix_power(weights, 3) @ own, rtol=1e-5)
    assert bool((moments >= 0).all())
