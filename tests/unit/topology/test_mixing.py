"""Mixing matrices and their spectra, against closed forms and published numbers."""

import math

import numpy as np
import pytest

from consensus_opt.topology import (
    Complete,
    FromMatrix,
    MixingMatrix,
    Ring,
    Star,
    StaticExponential,
    Topology,
    Torus,
)
from tests.support.topologies import A_MATRIX, EVERY_CASE, SIZES, left_over, matrices, peers

# Mixing matrices


@pytest.mark.parametrize(("topology", "n"), EVERY_CASE, ids=str)
def test_R082_R083_every_phase_is_doubly_stochastic_and_keeps_a_part_of_its_own(
    topology: Topology, n: int
) -> None:
    for matrix in matrices(topology, n):
        weights = matrix.weights
        assert weights.shape == (n, n)
        assert (weights >= 0).all()
        assert (weights.diagonal() > 0).all()
        np.testing.assert_allclose(weights.sum(axis=0), 1, rtol=0, atol=1e-14)
        np.testing.assert_allclose(weights.sum(axis=1), 1, rtol=0, atol=1e-14)


@pytest.mark.parametrize(("topology", "n"), [*EVERY_CASE, (FromMatrix(A_MATRIX), 3)], ids=str)
def test_R075_R084_sends_and_receives_rebuild_the_matrix_and_match_each_other(
    topology: Topology, n: int
) -> None:
    for matrix in matrices(topology, n):
        rebuilt = np.diag(matrix.weights.diagonal())
        for rank in range(n):
            for peer, weight in matrix.receives(rank):
                rebuilt[rank, peer] = weight
                assert rank in matrix.sends(peer)
            assert list(matrix.receives(rank)) == sorted(matrix.receives(rank))
            assert list(matrix.sends(rank)) == sorted(matrix.sends(rank))
            assert rank not in peers(matrix, rank) | set(matrix.sends(rank))
        np.testing.assert_array_equal(rebuilt, matrix.weights)
        assert matrix.messages == sum(len(matrix.sends(rank)) for rank in range(n))
        assert matrix.messages == sum(len(matrix.receives(rank)) for rank in range(n))


@pytest.mark.parametrize(("topology", "n"), EVERY_CASE, ids=str)
def test_a_cycle_repeats_and_brings_workers_closer(topology: Topology, n: int) -> None:
    cycle = topology.cycle(n)
    for phase in range(cycle):
        assert topology.mixing(n, phase + 5 * cycle) is topology.mixing(n, phase)
    assert left_over(topology, n, topology.cycle(n)) < 1 - 1e-3


def test_a_zero_on_the_diagonal_is_no_message() -> None:
    swap = MixingMatrix(np.array([[0.0, 1.0], [1.0, 0.0]]))
    assert swap.messages == 2
    assert swap.weights[0, 0] == 0


def test_weights_cannot_be_written_and_do_not_follow_the_array_they_came_from() -> None:
    source = np.array([[0.5, 0.5], [0.5, 0.5]])
    matrix = MixingMatrix(source)
    source[0, 0] = 9
    np.testing.assert_array_equal(matrix.weights, np.full((2, 2), 0.5))
    with pytest.raises(ValueError, match="read-only"):
        matrix.weights[0, 0] = 1.0


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ([[0.9]], r"row 0 .*sums to 0\.9; .*must sum to 1.*; put the difference"),
        ([[0.5, 0.5], [1.0, 0.0]], r"column 0 .*sums to 1\.5; .*must sum to 1.*; put the diff"),
        ([[math.nan]], r"row 0 .*sums to nan; .*must sum to 1"),
        ([[math.inf]], r"row 0 .*sums to inf; .*must sum to 1"),
        ([[1.0, 0.0]], r"column 1 .*sums to 0; .*must sum to 1"),
    ],
)
def test_what_is_no_mixing_matrix_is_refused(weights: list[list[float]], message: str) -> None:
    for make in (MixingMatrix, FromMatrix):
        with pytest.raises(ValueError, match=message):
            make(weights)  # type: ignore[arg-type]


def test_sums_may_be_off_by_rounding_only() -> None:
    MixingMatrix(np.array([[1 + 0.9e-9]]))
    with pytest.raises(ValueError, match="sums to"):
        MixingMatrix(np.array([[1 + 1.1e-9]]))


# Spectra


@pytest.mark.parametrize(
    ("n", "lambda_2"), [(4, 0.3333), (8, 0.8047), (16, 0.9493), (32, None), (64, None)]
)
def test_ring_has_its_closed_form_lambda_2(n: int, lambda_2: float | None) -> None:
    exact = (1 + 2 * math.cos(2 * math.pi / n)) / 3
    assert Ring().mixing(n).lambda_2 == pytest.approx(exact, abs=1e-12)
    if lambda_2 is not None:
        assert exact == pytest.approx(lambda_2, abs=5e-5)


@pytest.mark.parametrize(
    ("n", "lambda_2"), [(4, 1 / 3), (6, 1 / 2), (8, 1 / 2), (12, 0.6), (16, 0.6)]
)
def test_static_exponential_lambda_2(n: int, lambda_2: float) -> None:
    matrix = StaticExponential().mixing(n)
    assert matrix.lambda_2 == pytest.approx(lambda_2, abs=1e-12)


@pytest.mark.parametrize("n", [n for n in SIZES if n > 2])
def test_star_lambda_2(n: int) -> None:
    assert Star().mixing(n).lambda_2 == pytest.approx(1 - 1 / n, abs=1e-12)


@pytest.mark.parametrize(("rows", "columns"), [(3, 4), (4, 4), (3, 7)])
def test_torus_lambda_2(rows: int, columns: int) -> None:
    """A torus with sides over 2 is a product of circles: (1 + 2 cos a + 2 cos b)/5."""
    values = [
        (1 + 2 * math.cos(2 * math.pi * i / rows) + 2 * math.cos(2 * math.pi * j / columns)) / 5
        for i in range(rows)
        for j in range(columns)
    ]
    matrix = Torus(rows).mixing(rows * columns)
    assert matrix.lambda_2 == pytest.approx(sorted(map(abs, values))[-2], abs=1e-12)


@pytest.mark.parametrize("n", SIZES)
def test_complete_graph_is_the_mean(n: int) -> None:
    matrix = Complete().mixing(n)
    np.testing.assert_allclose(matrix.weights, np.full((n, n), 1 / n), rtol=0, atol=1e-15)
    assert matrix.lambda_2 == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize(("topology", "n"), EVERY_CASE, ids=str)
def test_lambda_2_agrees_with_its_definition(topology: Topology, n: int) -> None:
    for matrix in matrices(topology, n):
        moduli = sorted([*np.abs(np.linalg.eigvals(matrix.weights)), 0.0])
        assert moduli[-1] == pytest.approx(1, abs=1e-9)
        assert matrix.lambda_2 == pytest.approx(moduli[-2] if n > 1 else 0, abs=1e-7)
