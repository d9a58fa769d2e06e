"""Chooses between the fused kernels and the plain operations of the quantizer."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from consensus_opt.transports.quantized.codec import Codec


def codec_for(bits: int, runs: Sequence[tuple[int, int]], device: torch.device) -> Codec:
    """Return the fastest codec that works on this device."""
    return Codec(bits, runs, device)
