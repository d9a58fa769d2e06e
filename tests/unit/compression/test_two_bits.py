"""Gradients in 2 bits, whose codes are not symmetric and whose scale has a sign."""

import pytest
import torch

from consensus_opt.compression.gradients.codec import BLOCK
from consensus_opt.compression.gradients.columns import Run
from consensus_opt.gradient_sync.reference import Reference
from tests.unit.compression.test_codec import DTYPES, Sender, noise


def matrix_sender() -> Sender:
    return Sender(2, Run(0, 3500, columns=70, origin=0, size=3500), column_scales=True)


def gradients(steps: int) -> torch.Tensor:
    """Return gradients of 50 rows, whose 70 columns need all 16 shifts."""
    return noise(steps, 50, 70) * torch.logspace(0, -15, 70, base=2)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_row_has_four_codes_in_a_byte_and_then_a_signed_scale(sign: int) -> None:
    block = sign * torch.tensor([-2.0, -1, 0, 1]).repeat(16)
    sender = Sender(2, (0, BLOCK))
    (row,) = sender.encode(block)
    assert row[:-2].tolist() == [0b01_00_11_10] * 16
    assert row[-2:].view(torch.bfloat16).item() == sign
    assert torch.equal(sender.send(block), block)


def test_no_value_is_rounded_by_more_than_half_a_level() -> None:
    sender = Sender(2, (0, 200 * BLOCK))
    scales = sender.encode(noise(200 * BLOCK))[:, -2:].view(torch.bfloat16).float()
    assert 0.49 < (sender.residual / scales).abs().max() <= 0.5


def test_a_matrix_follows_the_reference_and_its_shifts_take_twice_the_rows() -> None:
    sender = matrix_sender()
    reference = Reference(3500, nodes=1, bits=2, columns=70)
    for gradient in gradients(4).flatten(1):
        assert torch.equal(sender.send(gradient), reference.mean([gradient]))
    assert sender.empty().shape == (55 + 2 * 2, 18)


def test_each_column_keeps_its_sum_and_zeros_stay_zero_despite_their_residuals() -> None:
    given = gradients(100)
    given[50:, :, ::3] = 0
    sender = matrix_sender()
    sent = torch.stack([sender.send(each.flatten()) for each in given]).view_as(given)
    assert not sent[50:, :, ::3].view(torch.int32).any()
    assert ((sent - given).sum(0).norm(dim=0) < 0.15 * given.sum(0).norm(dim=0)).all()


@pytest.mark.parametrize("dtype", DTYPES)
def test_only_a_block_with_inf_or_nan_is_decoded_as_nan(dtype: torch.dtype) -> None:
    blocks = noise(4, BLOCK).to(dtype)
    blocks[:3, 0] = torch.tensor([torch.inf, -torch.inf, torch.nan])
    blocks[3, 0] = torch.finfo(dtype).max
    blocks[3, 1] = torch.finfo(dtype).min
    sender = Sender(2, (0, 4 * BLOCK))
    sent = sender.send(blocks.flatten()).view_as(blocks)
    assert sent[:3].isnan().all()
    assert sent[3].isfinite().all()
    assert sender.residual.isfinite().all()
