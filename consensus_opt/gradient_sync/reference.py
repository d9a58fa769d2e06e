"""``quantized_gradients()`` for one gradient, in plain arithmetic, without messages or shards."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.gradients.columns import (
    BLOCK,
    KEPT_LEVELS,
    MAX_SHIFT,
    has_column_scales,
)
from consensus_opt.gradient_sync.layout import Gradient


def column_factors(values: Tensor, columns: int) -> Tensor:
    """Return for each value the power of two that lifts its column to the largest one."""
    largest = pad(values.abs(), (0, -len(values) % columns)).view(-1, columns).amax(0)
    # Zeros and subnormal numbers have the lowest exponent, also on a CPU that flushes them.
    exponents = largest.frexp().exponent.masked_fill(largest < 2.0**-126, -126)
    shifts = (exponents.max() - exponents).clamp(max=MAX_SHIFT)
    return (1 << shifts)[torch.arange(len(values)) % columns]


def quantize(values: Tensor, residual: Tensor, bits: int, most: int = 1) -> Tensor:
    """Return finite values as their receivers decode them, and update the residual in place.

    It keeps at most ``most`` levels of the residual, and one of them is added to the values.
    """
    highest = 2 ** (bits - 1) - 1
    lowest = -2 if bits == 2 else -highest
    blocks = values.view(-1, BLOCK)
    dropped = residual.view(-1, BLOCK)
    exact = blocks.abs().amax(1, keepdim=True) / torch.tensor([[float(-lowest)]])
    if bits == 2:  # the largest magnitude gets a negative code, and the other sign reaches 1.5
        sign = torch.where(blocks.amax(1) > -blocks.amin(1), -1.0, 1.0).unsqueeze(1)
        near = (sign * blocks).amax(1, keepdim=True)
        scale = sign * _up_to_bf16(exact.maximum(near / torch.tensor([[1.5]])))
    else:
        scale = _up_to_bf16(exact)
    # From here on, all numbers count in levels.
    kept = (dropped / scale).clamp(-most, most)
    fed = kept.clamp(-1, 1)
    wanted = blocks / scale + fed
    codes = wanted.round().clamp(lowest, highest)
    # A zero is sent as zero, and keeps its residual.
    dropped.copy_(torch.where(blocks == 0, dropped, (wanted - codes + (kept - fed)) * scale))
    return torch.where(blocks == 0, 0.0, codes * scale).flatten()


def _up_to_bf16(exact: Tensor) -> Tensor:
    nearest = exact.bfloat16()
    above = nearest.nextafter(torch.full_like(nearest, torch.inf))
    return torch.where(nearest < exact, above, nearest).float()


class Reference:
    """The mean of one gradient over ``nodes`` nodes, step after step.

    ``columns`` is the length of the gradient's rows, or 0 for a large vector. None stands for a
    method without column scales.
    """

    def __init__(self, size: int, nodes: int, bits: int, columns: int | None = None) -> None:
        self._bits = bits
        self._columns = columns
        self._most = 1 if columns is None else KEPT_LEVELS
        self._padding = -size % BLOCK
        self._residuals = [torch.zeros(size + self._padding) for _ in range(nodes)]
        self._of_mean = torch.zeros(size + self._padding)

    @classmethod
    def of(cls, like: Tensor, nodes: int, bits: int = 4) -> Reference:
        """Return the reference of ``quantized_gradients(bits)`` for a contiguous parameter."""
        _, size, columns = Gradient.of("", like)
        return cls(size, nodes, bits, columns if has_column_scales(bits) else None)

    def mean(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return what all ranks hold, given each node's own mean gradient."""
        own = pad(torch.stack([each.flatten() for each in gradients]), (0, self._padding))
        sent = []
        for gradient, residual in zip(own, self._residuals, strict=True):
            sent.append(self._send(gradient, residual, sizes=gradient))
        mean = sum(sent[1:], sent[0]) * (1 / len(sent))
        if len(sent) > 2:  # the owner of each slice sends its mean on
            mean = self._send(mean, self._of_mean, own.abs().amax(0))
        return mean[: gradients[0].numel()].view_as(gradients[0])

    def _send(self, values: Tensor, residual: Tensor, sizes: Tensor) -> Tensor:
        """Quantize ``values``, with column scales that follow from the magnitudes in ``sizes``."""
        factors = column_factors(sizes, self._columns) if self._columns else 1
        residual.mul_(factors)
        sent = quantize(values * factors, residual, self._bits, self._most)
        residual.div_(factors)
        return sent / factors
