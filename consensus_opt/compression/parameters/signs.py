"""The one-bit quantizer ``Q``: a block of 256 values becomes 256 bits and a scale, 34 bytes.

A *symmetric* block stands for ``sign(v) gain mean |v|``. That would move values that are 0
(masked, frozen, or not finite), and spread an outlier over its neighbours. So a block with zeros or
outliers is *one-sided*: a bit stands for ``s = sum v^2 / sum |v|`` or for 0, whichever is nearer.
It sends the sign that has the larger sum of squares; error feedback sends the other one later.

Each further bit per parameter is another such block, which encodes what the earlier ones have left.

The scale is a bf16 number. Its sign says which sign the set bits stand for, and its lowest bit
whether the block is one-sided.

Sources: Seide et al., "1-Bit Stochastic Gradient Descent", Interspeech 2014; Karimireddy et al.,
"Error Feedback Fixes SignSGD", ICML 2019. The one-sided blocks are our own.
"""

from functools import cache, reduce
from itertools import pairwise

import torch
from torch import Tensor

BLOCK = 256
"""Number of values that share one scale."""
BLOCK_BYTES = BLOCK // 8 + 2
MIN_ENERGY = 0.3
"""A symmetric block has to carry this fraction of the sum of squares; 0.64 for Gaussian values."""
MAX_SCALE = 1e36
FIRST_GAINS = 1.0, 1.27, 1.5, 1.62
"""The first of 1 to 4 bits overshoots by this much more, and the others correct it."""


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
    bits = out.shape[-2] // values.shape[-2]
    by_bit = out.chunk(bits, -2) if bits > 1 else [out]
    _encode_bit(values, lengths, gain * FIRST_GAINS[bits - 1], by_bit[0], is_dense)
    for before, message in pairwise(by_bit):
        values = clear_padding(values - decode(before), lengths)
        _encode_bit(values, lengths, 1.0, message, is_dense)


def _encode_bit(
    values: Tensor, lengths: Tensor, gain: float, out: Tensor, is_dense: Tensor | None
) -> None:
    scratch = values.abs()
    total = scratch.sum(-1)
    is_negative = scratch.mul_(values).sum(-1) < 0
    squares = scratch.abs_().sum(-1)
    has_zeros = torch.ne(values, 0, out=scratch).sum(-1) < lengths  # floats compare much faster
    if is_dense is not None:
        has_zeros &= ~is_dense
    mean = total / lengths.clamp(min=1)
    typical = torch.fmin(squares.div_(total), total).clamp_(max=MAX_SCALE)
    is_one_sided = has_zeros | (mean <= MIN_ENERGY * typical) | (typical == MAX_SCALE)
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
    codes = message[..., -2:].view(torch.int16)
    scales = (codes & -2).view(torch.bfloat16).float()
    values = (_look_up if message.is_cpu else _shift_out)(message[..., :-2], codes & 1, scales)
    return values if bits == 1 else reduce(torch.add, values.chunk(bits, -2))


def _look_up(signs: Tensor, is_one_sided: Tensor, scales: Tensor) -> Tensor:
    rows = signs.int().add_(is_one_sided, alpha=256)
    return _levels().index_select(0, rows.view(-1)).view(*rows.shape[:-1], BLOCK).mul_(scales)


def _shift_out(signs: Tensor, is_one_sided: Tensor, scales: Tensor) -> Tensor:
    """The same for a GPU, where ``index_select`` starts a block of threads for each byte."""
    is_set = (signs.unsqueeze(-1) >> _shifts(signs.device)).bitwise_and_(1).view(torch.bool)
    return torch.where(is_set.flatten(-2), scales, scales * (is_one_sided - 1)).contiguous()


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
def _shifts(device: torch.device) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=device)


@cache
def _levels() -> Tensor:
    """Return the 8 levels of each byte: 256 rows for symmetric blocks, then 256 one-sided ones."""
    bits = (torch.arange(256, device="cpu")[:, None] >> torch.arange(8, device="cpu")) & 1
    return torch.cat([2 * bits - 1, bits]).float()
