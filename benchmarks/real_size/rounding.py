"""What the other node would decode from one node's gradient, under two kinds of rounding.

Each class serves one parameter, keeps its residual, and takes gradients that are flattened in the
order of the parameter's memory, as in DDP's buckets.
"""

import torch
from torch import Tensor

from consensus_opt.compression.gradients.codec import row_bytes
from consensus_opt.compression.gradients.columns import BLOCK, Run
from consensus_opt.compression.gradients.self_check import codec_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.reference import Reference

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
