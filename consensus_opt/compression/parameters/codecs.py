"""Quantizers ``Q``: values to the bytes of a message, and back."""

from collections.abc import Iterator

import torch
from torch import Tensor

HALF = {"bf16": torch.bfloat16, "fp16": torch.float16}
_FLOATS = {**HALF, "fp32": torch.float32}
BLOCK = 256
"""Number of int8 values that share one scale."""


def encode(values: Tensor, kind: str) -> Tensor:
    """Return ``Q(values)`` as bytes; the last axis has a multiple of BLOCK values."""
    if kind in _FLOATS:
        return values.to(_FLOATS[kind]).view(torch.uint8)
    blocks = torch.unflatten(values.float(), -1, (-1, BLOCK))
    scales = blocks.abs().amax(-1, keepdim=True).clamp(min=1e-30) / 127
    codes = (blocks / scales).round_().to(torch.int8)
    return torch.cat([codes.view(torch.uint8), scales.view(torch.uint8)], dim=-1).flatten(-2)


def decode(message: Tensor, kind: str) -> Tensor:
    """Return the values of :func:`encode`, in fp32."""
    if kind in _FLOATS:
        return message.view(_FLOATS[kind]).float()
    blocks = torch.unflatten(message, -1, (-1, BLOCK + 4))
    codes, scales = blocks[..., :BLOCK].view(torch.int8), blocks[..., BLOCK:].view(torch.float32)
    return codes.float().mul_(scales).flatten(-2)


def message_bytes(count: int, kind: str) -> int:
    """Return the length of the message for so many values, padded to full blocks."""
    block_bytes = BLOCK * _FLOATS[kind].itemsize if kind in _FLOATS else BLOCK + 4
    return -(-count // BLOCK) * block_bytes


def chunks(values: Tensor, kind: str) -> Iterator[tuple[slice, slice]]:
    """Yield ranges of the last axis, each with its range in the message."""
    most = 1 << 17 if values.is_cpu else 1 << 22  # a CPU's cache; on a GPU launches cost more
    width, rows = values.shape[-1], values.shape[:-1].numel()
    length = max(4, most // (rows * BLOCK)) * BLOCK
    for start in range(0, width, length):
        end = min(start + length, width)
        yield slice(start, end), slice(message_bytes(start, kind), message_bytes(end, kind))
