"""The one-bit quantizer ``Q``: a block of 256 values becomes 256 bits and a scale, 34 bytes.

A *symmetric* block stands for ``sign(v) gain mean |v|``. That would move values that are 0
(masked, frozen, or not finite), and spread an outlier over its neighbours. So a block with zeros or
outliers is *one-sided*: a bit stands for ``s = sum v^2 / sum |v|`` or for 0, whichever is nearer.
It sends the sign that has the larger sum of squares; error feedback sends the other one later.

More bits a value are further such blocks, each of what the earlier ones have left.

The scale is a bf16 number. Its sign says which sign the set bits stand for, and its lowest bit
whether the block is one-sided.

Sources: Seide et al., "1-Bit Stochastic Gradient Descent", Interspeech 2014; Karimireddy et al.,
"Error Feedback Fixes SignSGD", ICML 2019. The one-sided blocks are our own.
"""

from __future__ import annotations

from functools import cache, reduce
from itertools import pairwise

import torch
from torch import Tensor

BLOCK = 256
"""Number of values that share one scale."""
BLOCK_BYTES = BLOCK // 8 + 2
_MIN_ENERGY = 0.3
"""A symmetric block has to carry this fraction of the sum of squares; 0.64 for Gaussian values."""
_MAX_SCALE = 1e36
_FIRST_GAINS = 1.27, 1.5, 1.62
"""The first of 2, 3 or 4 bits overshoots by this much more, and the others correct it."""


def encode(
    values: Tensor, lengths: Tensor, gain: float, out: Tensor, is_dense: Tensor | None = None
) -> None:
    """Write ``Q(values)`` to ``out``.

    Args:
        values: Finite fp32 values, shape ``(..., k, BLOCK)``, with 0 in the padding of a block.
        lengths: The number of values in each block without its padding, shape ``(k,)``.
        gain: The factor of a symmetric block's scale. With 1 a single message has the least error;
            a larger one keeps up with values that momentum drives in one direction.
        out: The message, shape ``(..., bits * k, BLOCK_BYTES)``.
        is_dense: Blocks in which a value of 0 is a coincidence, shape ``(..., k)``.
    """
    first, *others = torch.split(out, values.shape[-2], -2)
    gain *= _FIRST_GAINS[len(others) - 1] if others else 1
    _encode_bit(values, lengths, gain, first, is_dense)
    for before, message in pairwise([first, *others]):
        values = clear_padding(values - decode(before), lengths)
        _encode_bit(values, lengths, 1.0, message, is_dense)


def _encode_bit(
    values: Tensor, lengths: Tensor, gain: float, out: Tensor, is_dense: Tensor | None
) -> None:
    scratch = values.abs()
    total = scratch.sum(-1)
    squares = torch.linalg.vector_norm(values, dim=-1).square_()
    is_negative = scratch.mul_(values).sum(-1) < 0
    has_zeros = torch.ne(values, 0, out=scratch).sum(-1) < lengths  # floats compare much faster
    if is_dense is not None:
        has_zeros &= ~is_dense
    mean = total / lengths.clamp(min=1)
    typical = torch.fmin(squares.div_(total), total).clamp_(max=_MAX_SCALE)
    is_one_sided = has_zeros | (mean <= _MIN_ENERGY * typical) | (typical == _MAX_SCALE)
    scales = torch.where(is_one_sided, typical, mean.mul_(gain))
    scales = torch.where(is_negative, -scales, scales)
    torch.gt(values, scales.mul(is_one_sided).mul_(0.5).unsqueeze(-1), out=scratch)
    packed = scratch.view(-1, 8) @ _powers(values.device)  # exact in any precision
    bits = (
        packed.int().view(*total.shape, -1).bitwise_xor_(is_negative.int().mul_(255).unsqueeze(-1))
    )
    out[..., :-2] = bits
    _scales(out).copy_(scales.bfloat16().view(torch.int16).bitwise_and_(-2).add_(is_one_sided))


def decode(message: Tensor, bits: int = 1) -> Tensor:
    """Return the values of a message, shape ``(..., k, BLOCK)``; the padding holds anything."""
    codes = _scales(message).unsqueeze(-1)
    rows = message[..., :-2].int().add_(codes & 1, alpha=256)
    values = _levels(message.device).index_select(0, rows.view(-1)).view(*rows.shape[:-1], BLOCK)
    values.mul_((codes & -2).view(torch.bfloat16).float())
    return values if bits == 1 else reduce(torch.add, values.chunk(bits, -2))


def is_dense(message: Tensor) -> Tensor:
    """Tell for each block whether all of its values are other than 0."""
    codes = _scales(message)
    return (codes & 1 == 0) & (codes & 0x7FFF != 0)


def clear_padding(values: Tensor, lengths: Tensor) -> Tensor:
    """Set the padding of blocks of finite values to 0, in place."""
    places = torch.arange(BLOCK, dtype=torch.float32, device=values.device)
    return values.mul_((lengths.unsqueeze(-1) - places).clamp_(0.0, 1.0))


def _scales(message: Tensor) -> Tensor:
    return message[..., -2:].view(torch.int16).squeeze(-1)


@cache
def _powers(device: torch.device) -> Tensor:
    return 2.0 ** torch.arange(8, dtype=torch.float32, device=device)


@cache
def _levels(device: torch.device) -> Tensor:
    """Return the 8 levels of each byte: 256 rows for symmetric blocks, then 256 one-sided ones."""
    bits = (torch.arange(256, device=device)[:, None] >> torch.arange(8, device=device)) & 1
    return torch.cat([2 * bits - 1, bits]).float()
