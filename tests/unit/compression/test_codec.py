"""The quantizer of gradients, against its formula and at the edges of each dtype."""

import math

import numpy as np
import pytest
import torch
from torch import Tensor

from consensus_opt.compression.gradients import codec as module
from consensus_opt.compression.gradients.codec import BLOCK, Codec, row_bytes

CPU = torch.device("cpu")
DTYPES = torch.float32, torch.bfloat16, torch.float16, torch.float64
RUNS = (700, 130), (3, 64), (67, 1), (90, 0), (101, 517)
pytestmark = pytest.mark.parametrize("bits", [4, 8])


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Sender:
    """A codec with its residual."""

    def __init__(self, bits: int, *runs: tuple[int, ...], column_scales: bool = False) -> None:
        self.codec = Codec(bits, runs, CPU, column_scales)
        self.residual = torch.zeros(self.codec.blocks, BLOCK)

    def empty(self) -> Tensor:
        return torch.full((self.codec.rows, row_bytes(self.codec.bits)), 99, dtype=torch.uint8)

    def encode(self, flat: Tensor, sums: Tensor | None = None) -> Tensor:
        self.codec.encode(flat, self.residual, message := self.empty(), sums)
        return message

    def average(self, *messages: Tensor) -> Tensor:
        self.codec.average(torch.stack(messages), self.residual, message := self.empty())
        return message

    def decode(self, like: Tensor, *messages: Tensor) -> Tensor:
        self.codec.decode(torch.stack(messages), flat := torch.full_like(like, 5))
        return flat

    def send(self, flat: Tensor) -> Tensor:
        return self.decode(flat, self.encode(flat))


def by_formula(values: Tensor, residual: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return what is sent of one block without zeros, and its new residual."""
    levels = 2 ** (bits - 1) - 1
    mantissa, exponent = math.frexp(values.abs().max().item() / levels)
    scale = np.float32(math.ldexp(math.ceil(mantissa * 256), exponent - 8))
    wanted = values.float().numpy() / scale + (residual.numpy() / scale).clip(-1, 1)
    codes = wanted.round().clip(-levels, levels)
    return torch.from_numpy(codes * scale), torch.from_numpy((wanted - codes) * scale)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("chunk", [1, 3, 100])
def test_each_block_of_each_run_follows_the_formula(
    bits: int, dtype: torch.dtype, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_CPU_ROWS", chunk)
    sender, flat = Sender(bits, *RUNS), noise(900).to(dtype)
    sender.residual += noise(14, BLOCK, seed=1) / 2**bits * 4
    expected, residual = torch.full_like(flat, 5), sender.residual.clone()
    blocks = [(at, min(BLOCK, s + n - at)) for s, n in RUNS for at in range(s, s + n, BLOCK)]
    for row, (at, n) in enumerate(blocks):
        found = by_formula(flat[at : at + n], residual[row, :n], bits)
        expected[at : at + n], residual[row, :n] = found
    with torch.autocast("cpu"):
        assert torch.equal(sender.send(flat), expected)
    assert torch.equal(sender.residual, residual)
    assert torch.equal(flat, noise(900).to(dtype))


def test_a_message_holds_the_codes_in_order_and_then_the_scale(bits: int) -> None:
    flat = torch.tensor([2 ** (bits - 1) - 1, -1, -2, 3]) * 2.0
    codes = [0xF7, 0x3E] if bits == 4 else [0x7F, 0xFF, 0xFE, 0x03]
    (row,) = Sender(bits, (0, 4)).encode(flat).tolist()
    assert row == codes + [0] * (8 * bits - len(codes)) + [0x00, 0x40]


def test_runs_that_follow_each_other_keep_their_own_blocks(bits: int) -> None:
    runs, flat = [(1, 64), (65, 0), (65, 70), (135, 58), (193, 128), (322, 64)], noise(400)
    expected = torch.cat([Sender(bits, run).encode(flat) for run in runs])
    assert torch.equal(Sender(bits, *runs).encode(flat), expected)


def test_no_runs_are_no_work(bits: int) -> None:
    sender = Sender(bits)
    assert sender.decode(noise(3), sender.average(sender.encode(noise(3)))).tolist() == [5] * 3


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_messages_are_added_in_order_and_their_mean_is_encoded_again(bits: int, count: int) -> None:
    sender, like = Sender(bits, *RUNS), noise(900)
    messages = [sender.encode(noise(900, seed=i) * 30**i) for i in range(count)]
    mean = sum(sender.decode(like, each) for each in messages) * torch.tensor(1 / count)
    spaced = torch.stack([torch.cat([each, each[:3]]) for each in messages])[:, :-3]
    sender.codec.decode(spaced, found := mean.clone().mul_(2))
    for start, length in RUNS:
        assert torch.equal(found[start : start + length], mean[start : start + length])
    owner, other = Sender(bits, (0, 14 * BLOCK)), Sender(bits, *RUNS)
    for _ in range(2):
        assert torch.equal(owner.average(*messages), other.encode(mean))
        assert torch.equal(owner.residual, other.residual)


def test_error_feedback_sends_all_of_a_steady_gradient(bits: int) -> None:
    sender, flat = Sender(bits, (0, 640)), noise(640) ** 5
    total = sum(sender.send(flat).double() for _ in range(200))
    level = flat.view(-1, BLOCK).abs().amax(1, keepdim=True) / (2 ** (bits - 1) - 1)
    assert ((total - 200 * flat).view(-1, BLOCK).abs() < 0.51 * level).all()


def test_zeros_stay_zeros_and_keep_their_residual(bits: int) -> None:
    sender, owner, flat = Sender(bits, (0, 640)), Sender(bits, (0, 640)), noise(640)
    owner.average(sender.encode(flat * 100), sender.encode(noise(640, seed=1) * 100))
    before = sender.residual.clone(), owner.residual.clone()
    flat[::3] = flat[:BLOCK] = 0
    message = sender.encode(flat)
    for each, residual, sent in zip(
        (sender, owner), before, (message, owner.average(message, message)), strict=True
    ):
        assert not each.decode(flat, sent)[flat == 0].view(torch.int32).any()
        assert torch.equal(each.residual.view(-1)[flat == 0], residual.view(-1)[flat == 0])
        assert not torch.equal(each.residual, residual)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_an_overflow_fills_its_block_and_leaves_the_residual(
    bits: int, dtype: torch.dtype, bad: float
) -> None:
    sender, owner, flat = Sender(bits, (0, 100)), Sender(bits, (0, 100)), noise(100).to(dtype)
    good = sender.encode(flat)
    before, flat[70] = sender.residual.clone(), bad
    message = sender.encode(flat)
    for messages in [message], [good, message], [owner.average(good, message, good)]:
        assert sender.decode(flat, *messages).isfinite().tolist() == [True] * 64 + [False] * 36
    assert torch.equal(sender.residual[1], before[1])
    assert not owner.residual[1].any()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_the_largest_numbers_stay_finite(bits: int, dtype: torch.dtype, count: int) -> None:
    sender, owner = Sender(bits, (0, 64)), Sender(bits, (0, 64))
    flat = torch.linspace(-1, 1, 64).to(dtype) * torch.finfo(dtype).max
    expected = flat.double().clamp(-3.4e38, 3.4e38)
    for _ in range(4):
        messages = [sender.encode(flat)] * count
        for found in sender.decode(flat, *messages), owner.decode(flat, owner.average(*messages)):
            assert (found.double() - expected).abs().max() < expected.max() * 8 / 2**bits
        assert torch.cat([sender.residual, owner.residual]).isfinite().all()


@pytest.mark.parametrize("size", [2.0**-100, 2.0**100])
def test_a_loss_scale_changes_no_code(bits: int, size: float) -> None:
    usual, scaled = Sender(bits, (0, 640)), Sender(bits, (0, 640))
    for seed in range(3):
        flat = noise(640, seed=seed)
        assert torch.equal(scaled.send(flat * size), usual.send(flat) * size)


@pytest.mark.parametrize("spike", [2, 10, 1e3, 1e30])
def test_the_residual_of_a_spike_does_not_swamp_the_next_gradient(bits: int, spike: float) -> None:
    sender, flat = Sender(bits, (0, 6400)), noise(6400)
    errors = []
    for size in 1, spike:
        sender.send(noise(6400, seed=1) * size)
        errors.append((sender.send(flat) - flat).norm())
    assert errors[1] < 2.7 * errors[0]  # one level, where two roundings give sqrt(1 / 6) of it
    assert sender.residual.abs().max() < flat.abs().max() * 3 / 2**bits


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sums_grow_by_the_error_and_the_gradient_of_finite_blocks(
    bits: int, dtype: torch.dtype
) -> None:
    sender, flat, sums = Sender(bits, (0, 640)), noise(640), torch.ones(2, dtype=dtype)
    sender.encode(flat)
    wanted, flat[0] = flat + sender.residual.view(-1), math.inf
    error = (sender.decode(flat, sender.encode(flat, sums)) - wanted).abs().minimum(flat.abs())
    expected = [1 + each[BLOCK:].square().sum().item() for each in (error, flat)]
    assert sums.tolist() == pytest.approx(expected, rel=1e-5)


def test_subnormal_gradients_residuals_and_quotients_count_as_zero(bits: int) -> None:
    sender, flat = Sender(bits, (0, 192)), torch.zeros(192)
    flat[0], flat[64], flat[65], flat[128] = 2.0**-127, 2.0**100, 2.0**-40, 2.0**-120
    sender.residual[0, 0], sender.residual[1, 1], sender.residual[2, 0] = 1, 2.0**100, 2.0**-127
    assert sender.send(flat).nonzero().tolist() == [[64]]
    assert sender.residual.view(-1)[[0, 65, 128]].tolist() == [1, 2.0**100, 2.0**-120]
