"""What the other node would decode from one node's gradient, under three kinds of rounding.

Each class serves one parameter, keeps its residual, and takes gradients that are flattened in the
order of the parameter's memory, as in DDP's buckets.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.quantized._codec import MIN_STEP, row_bytes
from consensus_opt.quantized._columns import BLOCK, KEPT_LEVELS, MAX_SHIFT, Run
from consensus_opt.quantized._layout import Gradient
from consensus_opt.quantized._reference import Reference, column_factors
from consensus_opt.quantized._self_check import codec_for

DOSE = 4


class Plain:
    """The 4 bits of the package's reference implementation."""

    def __init__(self, parameter: Tensor) -> None:
        self._reference = Reference.of(parameter, nodes=1)

    def __call__(self, gradient: Tensor) -> Tensor:
        return self._reference.mean([gradient])


class Dosed:
    """The 4 bits of the package's codec, with `DOSE` times their error."""

    def __init__(self, parameter: Tensor) -> None:
        _, size, columns = Gradient.of("", parameter)
        whole = Run(0, size, columns=columns, origin=0, size=size)
        self._codec = codec_for(4, [whole], parameter.device, column_scales=True)
        self._residual = torch.zeros(self._codec.blocks, BLOCK)

    def __call__(self, gradient: Tensor) -> Tensor:
        messages = torch.empty(1, self._codec.rows, row_bytes(4), dtype=torch.uint8)
        decoded = torch.empty_like(gradient)
        self._codec.encode(gradient, self._residual, messages[0])
        self._codec.decode(messages, decoded)
        return torch.lerp(gradient, decoded, DOSE, out=decoded)


class TwoBits:
    """The package's blocks, column scales and error feedback, with the codes -2, -1, 0 and 1.

    A block's scale has the sign that gives its largest value a negative code. It is large enough
    that the values of the other sign are at most half a level beyond the code 1.
    """

    def __init__(self, parameter: Tensor) -> None:
        _, size, columns = Gradient.of("", parameter)
        self._columns = columns or 1
        self._residual = _blocks(torch.zeros(size))

    def __call__(self, gradient: Tensor) -> Tensor:
        matrix = gradient.view(-1, self._columns)
        of_columns = 1 / column_factors(matrix.abs().amax(0), self._columns)
        factors = _blocks(of_columns.repeat(len(matrix)), padding=1)
        values = _blocks(gradient) / factors
        above = values.amax(1, keepdim=True)
        below = values.amin(1, keepdim=True).neg()
        scale = torch.maximum(above.maximum(below) / 2, above.minimum(below) / 1.5)
        scale = scale.clamp(min=MIN_STEP * 2**MAX_SHIFT).copysign(below - above).bfloat16().float()
        step = factors.mul_(scale)

        own = values.div_(scale)
        is_sent = own.sign().abs_()
        kept = (self._residual / step).clamp_(-KEPT_LEVELS, KEPT_LEVELS).mul_(is_sent)
        codes = kept.clamp(-1, 1).add_(own).round_().clamp_(-2, 1)
        self._residual.lerp_(kept.add_(own).sub_(codes).mul_(step), is_sent)
        return codes.mul_(step).view(-1)[: len(gradient)]


def _blocks(flat: Tensor, padding: float = 0) -> Tensor:
    missing = -len(flat) % BLOCK
    return (pad(flat, (0, missing), value=padding) if missing else flat).view(-1, BLOCK)
