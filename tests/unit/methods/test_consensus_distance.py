"""The sketched consensus distance, against the exact one in fp64."""

import functools
import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from consensus_opt import Sketch, StackedTransport, consensus_control
from consensus_opt.methods.averaging import AllReduce, Gossip
from consensus_opt.methods.consensus_distance import Distance, of_squares
from consensus_opt.topology import topology
from tests.support import sketches
from tests.support.problems import random_rows, same, stacked
from tests.support.topologies import exchange

WIDTH = 300_000
TURNS = 40


def exact(rows: Tensor) -> float:
    """Xi by its definition."""
    wide = rows.double()
    return float((wide - wide.mean(0)).square().sum(1).mean().sqrt())


def spread(n: int, width: int) -> Tensor:
    return random_rows(n, width)


def two_directions(n: int, width: int) -> Tensor:
    return random_rows(n, 2, seed=1) @ random_rows(2, width, seed=2)


def constant(n: int, width: int) -> Tensor:
    return random_rows(n, 1, seed=1).expand(n, width).clone()


def sine(n: int, width: int) -> Tensor:
    return random_rows(n, 1, seed=1) * torch.sin(0.001 * torch.arange(width))


def sparse(n: int, width: int) -> Tensor:
    rows = torch.zeros(n, width)
    places = torch.randperm(width, generator=torch.Generator().manual_seed(0))[:40]
    rows[:, places] = random_rows(n, 40, seed=1)
    return rows


STRUCTURES: dict[str, Callable[[int, int], Tensor]] = {
    f.__name__: f for f in (spread, two_directions, constant, sine, sparse)
}


def measure(rows: Tensor, values: int = 512, turn: int = 0) -> Distance:
    return sketches.measure(Sketch(values), [rows], StackedTransport(len(rows)), turn)


# ------------------------------------------------------------------ what a sketch is


def test_each_value_of_a_vector_goes_to_one_place_with_a_sign() -> None:
    sketch = Sketch(16)
    places = [0, 1, 15, 16, 70_000, 1_048_576, 1_048_589]
    for place in places:
        vector = torch.zeros(1_048_590)
        vector[place] = 3.0
        expected = torch.zeros(16, dtype=torch.float64)
        expected[place % 16] = 3.0
        assert same(sketch.project([vector]).abs(), expected)


def test_stacked_workers_are_projected_each_for_itself() -> None:
    rows = random_rows(3, 70_000)
    sketch = Sketch(64)
    assert same(sketch.project([rows], (3,)), torch.stack([sketch.project([row]) for row in rows]))


def test_signs_are_balanced_and_differ_from_turn_to_turn() -> None:
    ones = torch.ones(1 << 16)
    first, second = (Sketch(1 << 16).project([ones], turn=turn) for turn in (0, 1))
    for signs in (first, second):
        assert set(signs.tolist()) == {-1.0, 1.0}
        assert abs(float(signs.mean())) < 4 / 256
    assert abs(float((first * second).mean())) < 4 / 256


# ------------------------------------------------------------------ how good it is


@functools.cache
def over_many_turns(structure: str) -> tuple[list[Distance], float]:
    """Sketches of one structure, and its exact distance."""
    rows = STRUCTURES[structure](4, WIDTH)
    return [measure(rows, turn=turn) for turn in range(TURNS)], exact(rows)


@pytest.mark.slow
@pytest.mark.parametrize("structure", STRUCTURES)
def test_the_square_is_unbiased(structure: str) -> None:
    measured, truth = over_many_turns(structure)
    squares = [(m.value / truth) ** 2 for m in measured]
    deviation = np.std(squares, ddof=1)
    assert abs(np.mean(squares) - 1) < 4 * max(deviation, 0.01) / math.sqrt(TURNS)


@pytest.mark.slow
@pytest.mark.parametrize("n", [4, 16, 64])
@pytest.mark.parametrize("structure", STRUCTURES)
def test_the_error_is_what_the_sketch_says_it_is(structure: str, n: int) -> None:
    rows = STRUCTURES[structure](n, WIDTH if n < 64 else 100_000)
    truth = exact(rows)
    for turn in range(5):
        measured = measure(rows, turn=turn)
        assert abs(measured.value / truth - 1) < 4 * measured.error
        # Only the sparse one has so few values that they may meet in few places of the sketch.
        assert measured.error < (0.3 if structure == "sparse" else 0.05)


@pytest.mark.parametrize("structure", STRUCTURES)
def test_over_many_turns_the_errors_have_the_size_that_the_sketch_says(structure: str) -> None:
    measured, truth = over_many_turns(structure)
    errors = math.sqrt(np.mean([(m.value / truth - 1) ** 2 for m in measured]))
    said = math.sqrt(np.mean([m.error**2 for m in measured]))
    assert errors < 1.4 * said
    below = sum(m.upper < truth for m in measured)
    assert below < 0.1 * TURNS, "two standard errors on top hardly ever fall short"


def test_smooth_differences_of_a_large_model_err_no_more_than_those_of_a_small_one() -> None:
    # Were signs to come again after some values, errors would add up.
    ones = torch.ones(1 << 19)
    squares = [float(Sketch(512).project([ones], turn=t).square().sum()) for t in range(24)]
    relative = np.array(squares) / len(ones)
    assert abs(relative.mean() - 1) < 0.06
    assert relative.std(ddof=1) < 1.6 * math.sqrt(2 / 512)


@pytest.mark.parametrize("values", [16, 128, 512, 2048, 65_536])
def test_the_error_of_one_direction_falls_with_the_root_of_the_size(values: int) -> None:
    rows = constant(4, WIDTH)
    said = np.mean([measure(rows, values, turn).error for turn in range(10)])
    assert said == pytest.approx(1 / math.sqrt(2 * values), rel=0.25)


def test_a_large_common_offset_does_not_hurt() -> None:
    differences = 1e-3 * random_rows(8, WIDTH)
    offset = random_rows(1, WIDTH, seed=5)
    together = offset + differences
    plain, measured = measure(together - offset), measure(together)
    assert exact(together) / float(offset.norm()) < 0.002
    assert measured.value == pytest.approx(plain.value, rel=1e-3)
    assert abs(measured.value / exact(together) - 1) < 4 * measured.error


def test_workers_that_are_equal_are_at_no_distance() -> None:
    rows = random_rows(1, WIDTH).expand(8, WIDTH)
    measured = measure(rows)
    assert measured.value < 1e-6 * float(rows[0].norm())
    assert measure(torch.zeros(8, 100)) == Distance(0.0, 0.0)


# ------------------------------------------------------------------ dtypes, buffers, bytes


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_every_real_dtype_is_measured_in_at_least_fp32(dtype: torch.dtype) -> None:
    rows = random_rows(4, WIDTH, dtype=dtype)
    measured = measure(rows)
    assert abs(measured.value / exact(rows) - 1) < 4 * measured.error
    assert measured.value == pytest.approx(measure(rows.double()).value, rel=1e-5)


def test_several_buffers_are_one_vector() -> None:
    parts = [
        spread(4, 70_000),
        two_directions(4, 3).double(),
        10 * random_rows(4, 20_000, seed=7, dtype=torch.bfloat16),
    ]
    truth = math.hypot(*(exact(part) for part in parts))
    measured = sketches.measure(Sketch(2048), parts, StackedTransport(4))
    assert abs(measured.value / truth - 1) < 4 * measured.error
    # Equal buffers must not have equal signs: then their sketches would add up, not their squares.
    rows = constant(4, 200)
    twice = [
        sketches.measure(Sketch(128), [rows, rows], StackedTransport(4), t).value ** 2
        for t in range(20)
    ]
    assert np.mean(twice) == pytest.approx(2 * exact(rows) ** 2, rel=0.15)


def test_what_is_sent_beside_comes_back_as_means_over_the_workers() -> None:
    rows, beside = random_rows(4, 100), random_rows(4, 3, seed=1, dtype=torch.float64)
    alone, nothing = Sketch(64).gather([rows], StackedTransport(4))
    sketches, means = Sketch(64).gather([rows], StackedTransport(4), beside=beside)
    assert np.array_equal(sketches, alone)
    assert means == pytest.approx(beside.mean(0).tolist())
    assert nothing == ()


def test_a_round_counts_the_bytes_of_its_measurement() -> None:
    method = consensus_control("ring", target=math.inf, during=(0.0, 1.0), accelerated=False)
    _, optimizer = stacked(random_rows(4, 100), method)
    optimizer.step()
    gossip, sketch = 4 * 2 * 100 * 4, 4 * 3 * 512 * 8
    assert optimizer.bytes_sent == gossip + sketch


# ------------------------------------------------------------------ what it foretells


@pytest.mark.slow
@pytest.mark.parametrize("accelerated", [False, True])
@pytest.mark.parametrize("name", ["ring", "torus", "complete", "star", "one_peer_exponential"])
@pytest.mark.parametrize("n", [1, 2, 6, 16])
def test_a_sketch_foretells_the_sketches_after_any_number_of_exchanges(
    name: str, n: int, accelerated: bool
) -> None:
    gossip = Gossip(topology(name), accelerated and name != "one_peer_exponential")
    rows = random_rows(n, 5000, dtype=torch.float64)
    forecast = gossip.forecast(Sketch(64).gather([rows], StackedTransport(n))[0], first=3)
    for exchanges, squares in zip(range(6), forecast, strict=False):
        after = rows.clone()
        for mixing in gossip.matrices(n, 3, exchanges) if exchanges else ():
            exchange(StackedTransport(n), after, mixing)
        sketches = Sketch(64).gather([after], StackedTransport(n))[0]
        expected = ((sketches - sketches.mean(0)) ** 2).mean(0)
        np.testing.assert_allclose(squares, expected, rtol=1e-6, atol=1e-12)


def test_an_all_reduce_leaves_no_distance() -> None:
    rows = random_rows(4, 500)
    forecast = AllReduce().forecast(Sketch(64).gather([rows], StackedTransport(4))[0], 0)
    first, second, third = (of_squares(next(forecast)).value for _ in range(3))
    assert first == measure(rows, 64).value
    assert (second, third) == (0.0, 0.0)
