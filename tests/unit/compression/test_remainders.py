"""The message in which a reader of the mean gets a worker's weights."""

import pytest
import torch
from torch import Tensor

from consensus_opt.compression.parameters import remainders

SIZES = 0, 1, 63, 200_000


def noise(seed: int, scale: float, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [(scale * torch.randn(size, generator=generator)).to(dtype) for size in SIZES]


def near(base: list[Tensor], seed: int, distance: float) -> list[Tensor]:
    return [b + d for b, d in zip(base, noise(seed, distance, base[0].dtype), strict=True)]


def error(rows: list[Tensor], exact: Tensor) -> float:
    return (torch.cat(rows).double() - exact).square().mean().sqrt().item()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("workers", [1, 3])
def test_four_bits_leave_a_small_share_of_the_distance(dtype: torch.dtype, workers: int) -> None:
    base = noise(0, 1.0, dtype)
    rows = [near(base, 1 + worker, 0.05) for worker in range(workers)]
    messages = [remainders.encode(each, base, is_same_base=True) for each in rows]
    exact = torch.stack([torch.cat(each) for each in rows]).double().mean(0)
    assert error(remainders.mean(messages, base), exact) < 0.13 * 0.05 / workers**0.5
    assert 8 * len(messages[0]) / sum(SIZES) < 4.3


def test_a_coarse_message_takes_half_of_that_and_has_no_bias() -> None:
    base = noise(0, 1.0)
    rows = near(base, 1, 0.05)
    message = remainders.encode(rows, base, is_same_base=True, is_coarse=True)
    sent, received = (
        torch.cat(each) - torch.cat(base) for each in (rows, remainders.mean([message], base))
    )
    assert 8 * len(message) / sum(SIZES) < 2
    assert (received - sent).norm() / sent.norm() == pytest.approx(1.5 / 12**0.5, rel=0.02)
    assert received @ sent / (sent @ sent) == pytest.approx(1, abs=0.01)


def test_a_receiver_may_have_an_older_base() -> None:
    old = noise(0, 1.0)
    new = near(old, 1, 4e-4)
    rows = near(new, 2, 1e-4)
    message = remainders.encode(rows, new, is_same_base=False)
    assert error(remainders.mean([message], old), torch.cat(rows)) < 0.15 * 1e-4


def test_receivers_whose_bases_differ_by_rounding_get_the_same_values() -> None:
    base = noise(0, 1.0)
    messages = [remainders.encode(near(base, 1, 0.001), base, is_same_base=True)]
    other = [row.nextafter(row + 1) for row in base]
    means = (torch.cat(remainders.mean(messages, each)) for each in (base, other))
    assert torch.equal(*means)


def test_weights_that_a_script_has_replaced_keep_one_percent() -> None:
    base, rows = noise(0, 1.0), noise(1, 1.0)
    message = remainders.encode(rows, base, is_same_base=True)
    assert error(remainders.mean([message], base), torch.cat(rows)) < 0.01


@pytest.mark.parametrize("is_coarse", [False, True])
def test_zeros_infinities_and_unchanged_blocks_stay_exact(is_coarse: bool) -> None:
    base = noise(0, 1.0)[-1][:256]
    base[3] = -torch.inf
    rows = [base + noise(1 + worker, 1e-9 + 0.01 * worker)[-1][:256] for worker in range(3)]
    for row in rows:
        row[64:128] = base[64:128]
        row[128::2] = 0
    messages = [remainders.encode([row], [base], True, is_coarse) for row in rows]
    (mean,) = remainders.mean(messages, [base])
    assert mean[3] == -torch.inf
    assert torch.equal(mean[64:128], base[64:128])
    assert not mean[128::2].any()
