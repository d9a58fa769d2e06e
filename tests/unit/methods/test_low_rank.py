"""Low-rank messages on simulated workers, against plain loops, signs and linear algebra."""

import io
import math
from collections.abc import Iterator
from functools import partial
from unittest import mock

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from consensus_opt import controlled_streaming, local_sgd, streaming
from consensus_opt.compression.parameters import factors as _factors
from consensus_opt.rounds import low_rank_reference as reference
from tests.support.low_rank import SHAPES, Run, gradient, low_rank

ADAM = partial(torch.optim.Adam, lr=0.01)


@pytest.mark.parametrize(("workers", "rank"), [(2, 8), (3, 3)])
def test_workers_follow_the_reference(workers: int, rank: int) -> None:
    """The matrix has 64 blocks. An eighth holds rank 8 in one bit, or 3 in groups of two bits."""
    shape, steps = (128, 128), 5
    share = 1 / 8 if workers == 2 else 1 / 10
    run = Run(low_rank(share=share), workers, [shape], partial(torch.optim.SGD, lr=1.0))
    gradients = [[gradient(shape, m, step, 30) for m in range(workers)] for step in range(steps)]
    for expected in reference.train(torch.stack(list(map(torch.stack, gradients))), rank):
        found = run.train(1, rank=30).x[0].detach()
        assert (found - expected).norm() < 1e-3 * expected.norm()


@pytest.fixture(params=["highest", "medium"])
def precision(request: pytest.FixtureRequest) -> Iterator[None]:
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision(request.param)
    yield
    torch.set_float32_matmul_precision(before)


@pytest.mark.usefixtures("precision")
@pytest.mark.parametrize("kind", ["random", "equal", "empty"])
def test_bases_and_products_equal_those_in_int64(kind: str) -> None:
    """The first side is large enough for int8, and its Gram matrix for several sums."""
    torch.manual_seed(0)
    factors = [torch.randint(-127, 128, (40, length)) for length in (2100, 77)]
    factors = [{"random": f, "equal": f[:1].expand_as(f), "empty": 0 * f}[kind] for f in factors]
    beside = torch.randint(-127, 128, (2, 64, 50))  # of another rank
    *bases, _ = _factors.orthonormal([*(each[None].char() for each in factors), beside.char()])
    expected = list(map(reference.orthonormal, factors))
    for basis, (integers, units) in zip(bases, expected, strict=True):
        assert torch.equal(basis.integers[0].long(), integers)
        assert torch.equal(basis.units[0], units)
    left, right = torch.randn(40, 2100), torch.randn(40, 77)
    left[0, 0] = 127.9 / expected[1][1][0, 0]  # it would be rounded to 128, which int8 lacks
    product = torch.zeros(2100, 77)
    _factors.Bases(*bases).add(torch.cat([left.flatten(), right.flatten()])[None], [product])
    assert torch.equal(product, reference.expand(left, right, *expected))


@pytest.mark.parametrize(("rank", "length"), [(12, 500), (200, 800)])
def test_a_basis_is_orthonormal_and_spans_its_factor(rank: int, length: int) -> None:
    torch.manual_seed(0)
    common = 2 * math.sqrt(12 / rank) * torch.randn(length)
    factor = _factors.to_integers(torch.randn(1, rank, length) + common).integers
    ((integers, units),) = _factors.orthonormal([factor])
    basis = integers * units
    torch.testing.assert_close(basis @ basis.mT, torch.eye(rank)[None], atol=0.01, rtol=0)
    factor = factor.float()
    assert (factor - factor @ basis.mT @ basis).norm() < 0.15 * factor.norm()


@pytest.mark.parametrize("rank", [3, 32])
def test_bands_of_rows_give_the_formulas_result(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The higher rank takes bf16 and int8 where the processor has them, but for the last row."""
    torch.manual_seed(0)
    integers = [torch.randint(-127, 128, (2, rank, length)).char() for length in (257, 256)]
    bases = _factors.Bases(*_factors.orthonormal(integers))
    u, v = (each.integers * each.units for each in bases)
    x, r = torch.randn(2, 2, 3, 257, 256)  # two matrices of three workers
    d = (x - r).transpose(0, 1)
    expected = torch.cat([(v @ d.mT).flatten(2), (u @ (d - d @ v.mT @ v)).flatten(2)], 2)
    whole, in_bands, found = x.clone(), x.clone(), torch.zeros_like(expected)
    bases.add(expected.clone(), whole.unbind())
    monkeypatch.setattr(_factors, "_CPU_VALUES", 128 * 256)
    bases.project(x.unbind(), r.unbind(), found)
    assert (found - expected).abs().max() < (1e-4 if rank == 3 else 0.05)
    bases.add(expected, in_bands.unbind())
    assert torch.equal(in_bands, whole)
    assert not torch.equal(whole, x)


def test_small_matrices_beside_a_large_one_add_only_their_own_products() -> None:
    def operations(shapes: list[tuple[int, int]]) -> int:
        run = Run(low_rank(share=0.375), 2, shapes).train(1)
        with FlopCounterMode(display=False) as counter:
            run.train(2)
        return counter.get_total_flops()

    large, small = [(512, 512)], [(32, 32)] * 50
    with mock.patch.object(_factors, "_LARGE_PRODUCT", math.inf):  # torch counts none in int8
        assert operations(large + small) < 1.2 * (operations(large) + operations(small))


@pytest.mark.parametrize("workers", [2, 4])
def test_updates_of_low_rank_need_less_than_half_the_bytes_of_signs(workers: int) -> None:
    methods = low_rank(share=1 / 8), controlled_streaming(share=1 / 4)
    factors, signs = (Run(each, workers).train(40, rank=1) for each in methods)
    assert 1.9 * factors.optimizer.bytes_sent < signs.optimizer.bytes_sent
    assert factors.distance() < signs.distance()


@pytest.mark.parametrize("workers", [2, 3])
def test_workers_and_their_reference_meet_at_the_mean(workers: int) -> None:
    """The first updates have rank 1, after which all vectors of a basis are alike."""
    methods = low_rank(share=0.5), local_sgd(399)
    run, alone = (Run(each, workers).train(5, rank=1).train(5, rank=50) for each in methods)
    run.optimizer.param_groups[0]["lr"] = 0.0
    run.train(60, rank=1)
    mean = alone.values().mean(0)
    spread = (alone.values() - mean).norm()
    assert (run.values() - run.reference()).norm() < 0.01 * spread
    # Of more than two workers, the mean is rounded without error feedback.
    assert (run.values() - mean).norm() < (0.01 if workers == 2 else 0.5) * spread


def test_the_rounded_mean_of_many_workers_keeps_the_length_of_their_updates() -> None:
    run, alone = (Run(each, 8).train(30, rank=20) for each in (low_rank(share=0.5), local_sgd(99)))
    found, expected = run.values().mean(0), alone.values().mean(0)
    assert float(found @ expected / (expected @ expected)) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize("workers", [2, 3])
def test_vectors_and_narrow_matrices_keep_their_signs(workers: int) -> None:
    others = (300,), (5, 40)
    run = Run(low_rank(share=0.25), workers, [*others, (512, 256)]).train(6)
    signs = Run(controlled_streaming(share=1), workers, others).train(6)
    assert torch.equal(run.values()[:, :500], signs.values())


@pytest.mark.parametrize(
    ("shapes", "share"),
    [([(4000,), (16, 90)], 0.25), ([(4000,), (64, 64)], 0.25), (SHAPES, 0.75), (SHAPES, 2)],
    ids=["no matrix", "few matrices", "large rounds", "blocking"],
)
def test_where_factors_gain_nothing_the_job_is_that_of_signs(shapes: list, share: float) -> None:
    methods = low_rank(share=share), controlled_streaming(share=share, delay=1)
    found, signs = (Run(each, 3, shapes).train(8).values() for each in methods)
    assert torch.equal(found, signs)


@pytest.mark.parametrize("workers", [2, 3, 16])
def test_a_step_sends_most_of_max_bytes_and_no_more(workers: int) -> None:
    run = Run(low_rank(share=0.5, max_bytes=20_000), workers, [(512, 512), (300,), (256, 512)])
    sent = [record.bytes_sent / workers for record in run.train(6).records[1:]]
    assert 0.6 * 20_000 < min(sent) <= max(sent) <= 20_000


def test_control_lowers_the_rank_until_the_distance_is_at_its_target() -> None:
    ranks, distances = [], []
    for target in 1.5, 3.0:
        run = Run(low_rank(target=target), 2, [(128, 128)]).train(80, rank=8)
        ranks.append(int(run.optimizer.workers.state.compressors[0].buffers[0]))
        distances.append(run.distance())
    assert 0 < ranks[1] < ranks[0] < 32
    assert distances[1] / distances[0] == pytest.approx(2, rel=0.35)


@pytest.mark.parametrize("workers", [2, 3])
def test_a_resumed_run_is_bitwise_identical(workers: int) -> None:
    make = partial(Run, low_rank(tolerance=4), workers, inner=ADAM)
    whole = make().train(9)
    torch.save(whole.saved(), file := io.BytesIO())
    resumed = make().load(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert resumed.optimizer.workers.state.compressors[0].buffers[1].any(), "it has a basis"
    assert torch.equal(resumed.train(6).values(), whole.train(6).values())


def test_the_state_of_signs_loads_with_a_warning() -> None:
    saved = Run(controlled_streaming(share=0.25)).train(4).saved()
    with pytest.warns(UserWarning, match="compress= or the topology has changed"):
        run = Run(low_rank(share=0.25)).load(saved)
    assert run.train(20).distance() < 0.5 * Run(local_sgd(99)).train(24).distance()


def test_an_estimated_mean_is_close_and_changes_no_step() -> None:
    exact, estimating = (Run(low_rank(share=0.25, exact_mean=e)).train(8) for e in (True, False))
    with estimating.optimizer.averaged():
        error = (estimating.values()[0] - exact.values().mean(0)).norm()
    assert 0 < error < 0.5 * exact.distance()  # the fewest bits that achieve this are sent
    assert torch.equal(estimating.train(3).values(), exact.train(3).values())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_other_dtypes_stay_close(dtype: torch.dtype) -> None:
    run, in_fp32 = (Run(low_rank(share=0.25), 3, dtype=each) for each in (dtype, torch.float32))
    assert run.train(20).distance() == pytest.approx(in_fp32.train(20).distance(), rel=0.1)


def test_values_that_are_not_finite_do_not_spread() -> None:
    run = Run(low_rank(share=0.25))
    run.x[0].data[:, 0, :3] = -torch.inf
    assert run.train(8).values().isfinite().logical_not().sum() == 2 * 3
    assert run.reference().isfinite().all()


def test_the_round_in_flight_leaves_written_weights_alone() -> None:
    run = Run(low_rank(share=0.25)).train(12)
    run.optimizer.param_groups[0]["lr"] = 0.0
    for p in run.x:
        p.data.fill_(1.0)
    assert (run.train(3).values() == 1).all()


def test_parameters_may_get_new_memory_in_every_step() -> None:
    moving, staying = Run(low_rank(share=0.25), 3), Run(low_rank(share=0.25), 3).train(5)
    for _ in range(5):
        for p in moving.train(1).x:
            p.data = p.data.clone()
    assert torch.equal(moving.values(), staying.values())


@pytest.mark.parametrize("compress", ["1bit", "low_rank"])
def test_streaming_is_the_controlled_method_with_a_fixed_share(compress: str) -> None:
    named = streaming(256, compress=compress)
    assert named == controlled_streaming(share=1 / 256, compress=compress, delay=1)
    shares = {each.share for each in Run(streaming(4, compress=compress)).train(8).records}
    assert shares == {0.25}
