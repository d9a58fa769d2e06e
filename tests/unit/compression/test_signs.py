"""The one-bit quantizer, against its formulas."""

import pytest
import torch
from torch import Tensor

from consensus_opt.compression.parameters import signs
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES, decode, encode
from tests.support.problems import random_rows


def quantized(values: Tensor, gain: float = 1.0, length: int = BLOCK) -> Tensor:
    message = torch.empty(len(values), BLOCK_BYTES, dtype=torch.uint8)
    encode(values.float(), torch.full((len(values),), float(length)), gain, message)
    return decode(message)[:, :length]


@pytest.mark.parametrize("size", [1e-12, 1.0, 1e12])
@pytest.mark.parametrize("length", [1, 7, BLOCK])
def test_a_block_becomes_its_signs_times_its_mean_size(size: float, length: int) -> None:
    values = size * random_rows(9, BLOCK) * (torch.arange(BLOCK) < length)
    own = values[:, :length].float()
    expected = 1.5 * own.sign() * own.abs().mean(1, keepdim=True)
    torch.testing.assert_close(quantized(values, 1.5, length), expected, rtol=0.012, atol=0)


def test_zeros_stay_zeros_and_the_other_values_are_sent_in_turn() -> None:
    left = random_rows(9, BLOCK).float() * (torch.arange(BLOCK) % 3 > 0)
    left[0], before = 0, left.norm()
    for _ in range(16):
        sent = quantized(left, 1.5)
        assert not sent[:, ::3].any()
        assert not sent[0].any()
        left -= sent
    assert left.norm() < 0.05 * before


def test_a_gpu_decodes_to_the_bits_of_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    values = random_rows(12, BLOCK).float()
    values[::3, ::7] = 0
    values[1] = 0
    message = torch.empty(3, 8, BLOCK_BYTES, dtype=torch.uint8)
    encode(values.view(3, 4, BLOCK), torch.full((4,), float(BLOCK)), 1.5, message)
    expected = decode(message, 2)
    monkeypatch.setattr(signs, "_look_up", signs._shift_out)
    assert torch.equal(decode(message, 2).view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize("outlier", [1e3, -1e9, torch.finfo().min])
def test_an_outlier_does_not_spread_over_its_block(outlier: float) -> None:
    values = random_rows(1, BLOCK).float()
    values[0, 5] = outlier
    sent = quantized(values)[0]
    assert sent.nonzero().tolist() == [[5]]
    assert 0 < sent[5] / outlier <= 1
