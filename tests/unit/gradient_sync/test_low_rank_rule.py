"""The rule of ``low_rank_gradients()`` on stacked workers, against its reference in plain loops."""

import math
from collections.abc import Callable, Iterable
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn, optim

from consensus_opt import StackedTransport, low_rank_gradients
from consensus_opt.compression.gradients.low_rank.bases import Bases
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.low_rank.sides import Sides
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.low_rank.control import TARGET, Control, Obstacle, Reading
from consensus_opt.gradient_sync.low_rank.group import Group
from consensus_opt.gradient_sync.low_rank.reference import Reference, Side
from consensus_opt.methods.description.calls import as_call
from consensus_opt.methods.description.reading import read_method
from consensus_opt.methods.low_rank import LowRank

CPU = torch.device("cpu")
SGD = partial(optim.SGD, lr=0.1)


class Workers:
    """Stacked workers with one matrix, and a vector before it in their bucket."""

    def __init__(
        self,
        count: int,
        shape: tuple[int, int],
        seed: int = 0,
        make: Callable[[Iterable[Tensor]], optim.Optimizer] = SGD,
    ) -> None:
        self.random = torch.Generator().manual_seed(seed)
        self.exchange = exchange_for(low_rank_gradients(share=1))
        self.exchange.connect(StackedTransport(count))
        self.weight = nn.Parameter(torch.ones(count, *shape))
        self.vector = nn.Parameter(torch.zeros(count, 7))
        self.optimizer = make([self.weight])
        self.sizes = torch.outer(*(2 ** torch.randn(n, generator=self.random) for n in shape))

    def noise(self) -> Tensor:
        return torch.randn(self.weight.shape, generator=self.random) * self.sizes

    def step(self, gradients: Tensor) -> Tensor:
        with self.exchange.look_ahead():
            self.seen = self.weight.detach().clone()
        flat = torch.cat([torch.ones_like(self.vector), gradients.flatten(1)], 1)
        layout = [Gradient.of("vector", self.vector[0]), Gradient.of("matrix", gradients[0])]
        self.exchange.start(flat, layout, [self.vector, self.weight]).wait()
        self.exchange.end_pass()
        assert torch.allclose(flat[:, :7], torch.ones(7), atol=0.3)
        self.weight.grad = flat[:, 7:].view_as(gradients).clone()
        self.optimizer.step()
        return self.weight.grad

    def train(self, steps: int) -> Workers:
        for _ in range(steps):
            self.step(self.noise())
        return self

    @property
    def group(self) -> Group:
        (group,) = self.exchange.groups
        return group

    @property
    def matrix(self) -> Matrix:
        return self.group.matrices[0]

    def side(self, places: slice) -> Side:
        bases = self.group.bases
        vectors = bases.vectors[:, places] / bases.scales[places]
        return Side([each / each.norm() for each in vectors], bases.squares[places].clone())


def error(found: Tensor, expected: Tensor) -> float:
    return float(found.dist(expected) / expected.norm())


@settings(max_examples=10, derandomize=True, deadline=None)
@given(st.integers(2, 5), st.integers(60, 140), st.integers(60, 140), st.integers(0, 99))
def test_a_step_is_that_of_the_reference(count: int, height: int, width: int, seed: int) -> None:
    make = partial(optim.Adam, lr=0.01) if seed % 2 else partial(optim.SGD, lr=0.1, momentum=0.9)
    workers = Workers(count, (height, width), seed, make).train(15)
    for _ in range(4):
        matrix, before = workers.matrix, workers.weight.detach().clone()
        sides = workers.side(matrix.rows), workers.side(matrix.columns)
        reference = Reference(*sides, [*matrix.residual.clone()], [*matrix.offset.clone()])
        gradients = workers.noise()
        found = workers.step(gradients)
        assert torch.equal(workers.seen, before - torch.stack(reference.offsets))
        assert all(torch.equal(each, found[0]) for each in found)
        scales = torch.outer(sides[0].scales, sides[1].scales)
        rounding = 0.2 if count == 2 else 0.28  # of 4 bits with heavy tails, once or twice
        assert error(found[0] / scales, reference.exchange(gradients.unbind()) / scales) < rounding
        assert error(matrix.residual, torch.stack(reference.residuals)) < 0.03

        for side, places in zip(sides, (matrix.rows, matrix.columns), strict=True):
            side.follow(workers.group.mean_factors[:, places].unbind())
            following = workers.side(places)
            assert error(following.squares, side.squares) < 0.01
            assert error(torch.stack(following.basis), torch.stack(side.basis)) < 0.06
        response = workers.group.response
        for worker in range(count):
            reach = float((response.reach * response.gain)[worker])
            reference.look_ahead(worker, reach, bool(response.is_adaptive[worker]))
        assert error(matrix.offset, torch.stack(reference.offsets)) < 0.03


@pytest.mark.parametrize(
    ("options", "reach"),
    [({}, 0.1), ({"momentum": 0.9}, 1.0), ({"momentum": 0.9, "nesterov": True}, 1.0)],
)
def test_the_reach_of_sgd_is_seen_from_the_weights(options: dict[str, float], reach: float) -> None:
    workers = Workers(2, (96, 96), make=partial(optim.SGD, lr=0.1, **options)).train(60)
    response = workers.group.response
    assert not response.is_adaptive.any()
    assert response.reach.flatten().tolist() == pytest.approx([reach] * 2, rel=0.1)


def test_the_reach_of_adam_is_its_rate_over_the_size_of_a_gradient() -> None:
    workers = Workers(2, (96, 96), make=partial(optim.Adam, lr=0.01, betas=(0.9, 0.95))).train(80)
    response, matrix = workers.group.response, workers.matrix
    sizes = torch.outer(workers.side(matrix.rows).sizes, workers.side(matrix.columns).sizes)
    expected = 0.01 / workers.optimizer.state[workers.weight]["exp_avg_sq"][0].sqrt()
    assert response.is_adaptive.all()
    assert float((response.reach[0] / sizes / expected).median()) == pytest.approx(1, rel=0.25)


@pytest.mark.parametrize("count", [2, 4, 16])
def test_the_gain_falls_with_the_number_of_workers(count: int) -> None:
    workers = Workers(count, (96, 96))
    workers.sizes.fill_(1)
    gain = workers.train(40).group.response.gain
    assert float(gain.mean()) == pytest.approx(math.sqrt(2 / count), rel=0.15)


def test_an_optimizer_that_mixes_the_weights_of_a_matrix_gets_four_bits() -> None:
    def orthogonalizing(weights: Iterable[Tensor]) -> optim.Optimizer:
        def before_step(optimizer: optim.Optimizer, *_: object) -> None:
            (weight,) = optimizer.param_groups[0]["params"]
            left, _, right = torch.linalg.svd(weight.grad)
            weight.grad = left @ right

        optimizer = SGD(weights)
        optimizer.register_step_pre_hook(before_step)
        return optimizer

    workers = Workers(2, (96, 96), make=orthogonalizing)
    for _ in range(20):
        workers.step(workers.noise()[..., :8] @ workers.noise()[:, :8])
    assert workers.group.control.obstacles == [Obstacle.UNEXPLAINED]


def test_rows_and_columns_without_a_gradient_stay_exactly_zero() -> None:
    workers = Workers(3, (96, 80))
    workers.sizes[5] = workers.sizes[:, 9] = 0
    for _ in range(20):
        mean = workers.step(workers.noise())
        assert not mean[:, 5].any()
        assert not mean[:, :, 9].any()
    assert workers.matrix.residual.any()


@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_what_is_not_finite_reaches_all_workers_in_its_own_step_alone(value: float) -> None:
    workers = Workers(2, (96, 80), make=partial(optim.SGD, lr=0.1)).train(7)
    gradients = workers.noise()
    gradients[1, 3, 4] = value
    before = workers.weight.detach().clone()
    assert not workers.step(gradients)[0].isfinite().all()
    workers.weight.data.copy_(before)  # the script skips this step
    for _ in range(5):
        mean = workers.step(workers.noise())
        assert mean.isfinite().all()
        assert workers.seen.isfinite().all()
    assert mean.any()
    assert workers.group.matrices


def expanded(precision: str, is_reversed: bool) -> tuple[Tensor, Tensor]:
    sides = Sides([(300, 200)], CPU)
    random = torch.Generator().manual_seed(0)
    first, second = torch.randn(2, 96, sides.length, generator=random) ** 3
    residual = torch.zeros(1, 300, 200)
    flat = torch.empty(300 * 200)
    torch.set_float32_matmul_precision(precision)
    try:
        bases = Bases(sides)
        bases.follow(first)
        vectors = bases.vectors
        if is_reversed:  # the products then add their terms in the opposite order
            bases.vectors, second = vectors.flip(0), second.flip(0)
        matrix = Matrix(96, sides.rows(0), sides.columns(0), residual, residual)
        Products([matrix]).expand(second, bases, flat)
    finally:
        torch.set_float32_matmul_precision("highest")
    return vectors, flat


def test_what_the_ranks_share_depends_on_no_order_or_precision_of_a_product() -> None:
    first, second = expanded("highest", False), expanded("medium", True)
    assert all(map(torch.equal, first, second, strict=True))


def test_the_bases_of_a_matrix_do_not_depend_on_the_ranks_of_the_others() -> None:
    shapes, ranks = [(70, 40), (64, 64), (33, 90), (50, 50)], [3, 0, 24, 3]
    sides = Sides(shapes, CPU)
    together = Bases(sides)
    factors = torch.randn(max(ranks), sides.length, generator=torch.Generator().manual_seed(0)) ** 3
    together.follow(factors, ranks)
    for number, rank in enumerate(ranks):
        own = Sides([shapes[number]], CPU)
        places = slice(first := sides.rows(number).start, first + own.length)
        alone = Bases(own)
        alone.follow(factors[:rank, places].contiguous())
        assert torch.equal(together.scales[places], alone.scales)
        assert torch.equal(together.vectors[:rank, places], alone.vectors)
        assert torch.equal(together.projectors[:rank, places], alone.projectors)
        assert not together.vectors[rank:, places].any()


def rank_for(
    step: float,
    shape: tuple[int, int] = (1024, 1024),
    workers: int = 2,
    lag_at_one: int = 256,
    **others: float,
) -> int:
    """Return the rank on which control settles, given the lag at a rank of 1."""
    control = Control(LowRank(), [shape], workers)
    for _ in range(12):
        lag = lag_at_one / control.ranks[0] - 0.5 if control.ranks[0] else 0.0
        reading = Reading(lag, lag * step**2, step**2, 0.0, 1.0, 1.0, 0.0, 0.0, 0.0, 1000.0)
        control.decide([reading._replace(**others)], math.inf)
    return control.ranks[0]


def test_in_the_first_steps_no_gradient_may_wait_for_a_whole_step() -> None:
    """With the lag of one step from the start, the race's GPT ended 0.1 above DDP's loss."""
    ranks = [rank_for(1.0, (512, 512), lag_at_one=64, age=age) for age in (5, 25, 50, 1000)]
    assert ranks == [96, 64, 48, 48]


def test_control_sends_just_enough_to_hold_the_distance() -> None:
    assert rank_for(TARGET / math.sqrt(7.5)) == 32
    assert rank_for(TARGET / math.sqrt(3.5)) == 64
    assert rank_for(1.0, (512, 512), lag_at_one=64) == 48  # a gradient may wait for one step
    assert rank_for(1.0, (512, 512), lag_at_one=64, workers=8) == 64
    assert rank_for(1e-6) == 16  # the lag has a limit of its own
    assert rank_for(1e-6, age=175) == 64
    assert rank_for(1e-6, steady=0.028) == 64
    assert rank_for(1e-6, steady=0.5) == 0
    assert rank_for(1e-6, shape=(1024, 8)) == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"tolerance": 0}, r"tolerance is 0.*low_rank_gradients\(tolerance=2\)"),
        ({"share": -1}, r"share is -1.*low_rank_gradients\(share=0.125\)"),
        ({"share": 0.1, "tolerance": 2}, "which share= replaces"),
        ({"max_bytes": 0}, r"max_bytes is 0.*low_rank_gradients\(max_bytes="),
    ],
)
def test_a_bad_setting_is_refused_with_an_example(
    arguments: dict[str, float], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        low_rank_gradients(**arguments)


def test_the_method_is_written_as_it_is_read() -> None:
    text = "low_rank_gradients(tolerance=2.0, max_bytes=1000)"
    method = read_method(text, "--method")
    assert method == low_rank_gradients(tolerance=2, max_bytes=1000)
    assert as_call(method) == text
    assert read_method(str(method), "--method") == method
