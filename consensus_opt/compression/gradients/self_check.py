"""Chooses between the fused kernels and the plain operations of the quantizer."""

from collections.abc import Sequence
from functools import cache
from itertools import product

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.cpu import is_built
from consensus_opt.compression.gradients.codec import BLOCK, Codec, row_bytes
from consensus_opt.compression.gradients.columns import Run, has_column_scales
from consensus_opt.compression.gradients.cpu_codec import SOURCE, CpuCodec
from consensus_opt.compression.gradients.fused import FusedCodec
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.self_check import DEVICE_TYPE, check_kernels, noise

_RUNS = (
    Run(19 * BLOCK + 3, 7),
    Run(8 * BLOCK + 5, 10 * BLOCK + 9, columns=70, origin=7 * BLOCK, size=12 * BLOCK),
    Run(0, 7 * BLOCK, columns=6 * BLOCK, origin=0, size=7 * BLOCK),
    Run(21 * BLOCK, 4 * BLOCK + 9, 3 * BLOCK, origin=20 * BLOCK, size=7 * BLOCK + 9, gap=BLOCK),
)
_BITS = 2, 4, 8


def codec_for(
    bits: int, runs: Sequence[tuple[int, ...]], device: torch.device, column_scales: bool = False
) -> Codec:
    """Return the fastest codec that works on this device.

    The first call for a device tests the kernels, and so waits for a GPU. Later calls do not.
    """
    kind = _fused_for(device)
    if kind is None or not has_kernels(device):
        kind = Codec
    return kind(bits, runs, device, column_scales)


def _fused_for(device: torch.device) -> type[Codec] | None:
    if device.type == DEVICE_TYPE:
        return FusedCodec
    return CpuCodec if device.type == "cpu" and is_built(SOURCE) else None


@cache
def has_kernels(device: torch.device) -> bool:
    """Tell whether quantized gradients use the kernels on this device."""
    return check_kernels("quantized gradients", _difference, device)


def _difference(device: torch.device) -> str:
    """Name the first result in which the kernels differ from the plain operations, if any."""
    kind = _fused_for(device) or FusedCodec
    for bits, dtype in product(_BITS, ADDRESSABLE):
        shifted = has_column_scales(bits)
        fused = _results(kind(bits, _RUNS, device, shifted), dtype, device)
        plain = _results(Codec(bits, _RUNS, device, shifted), dtype, device)
        for name in "message", "residual", "gradient":
            if not torch.equal(fused[name].view(torch.uint8), plain[name].view(torch.uint8)):
                return name
        if not torch.allclose(fused["sums"], plain["sums"], rtol=1e-4):  # their order differs
            return "quantization error"
    return ""


def _results(codec: Codec, dtype: torch.dtype, device: torch.device) -> dict[str, Tensor]:
    """Encode three gradients, average them, and decode their mean."""
    random = np.random.RandomState(0)  # NumPy never changes this stream, and it is ours alone
    residual = noise(random, device, codec.blocks, BLOCK).mul_(0.1)
    sums = residual.new_zeros(2, dtype=torch.float64)
    messages = residual.new_zeros(4, codec.rows + 1, row_bytes(codec.bits), dtype=torch.uint8)
    received = messages[:3, 1:]
    mean = messages[3, 1:]
    for sender, message in enumerate(received):
        flat = _gradient(random, dtype, device)
        codec.encode(flat, residual, message, sums if sender else None)
    of_mean = residual.clone()
    codec.average(received, of_mean, mean)
    codec.decode(received, flat)
    flat.nan_to_num_(0.5, torch.inf, -torch.inf)  # the payload of a NaN is not defined
    residuals = torch.cat([residual, of_mean])
    return {"message": messages, "residual": residuals, "gradient": flat, "sums": sums}


def _gradient(random: np.random.RandomState, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a gradient at an unaligned address, with zeros, inf, NaN, and huge and tiny values."""
    flat = noise(random, device, 28 * BLOCK + 1).to(dtype)[1:]
    blocks = flat.view(-1, BLOCK)
    limits = torch.finfo(dtype)
    blocks[0, ::5] = 0
    blocks[1] = 0
    blocks[2, 0] = torch.inf
    blocks[3, 1] = torch.nan
    blocks[4, 2] = limits.max
    blocks[5, 3] = limits.min
    blocks[6] *= limits.tiny
    flat[7 * BLOCK :: 7] *= 2.0**-5
    return flat
