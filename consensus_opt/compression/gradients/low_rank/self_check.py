"""Chooses between the fused kernels and the plain operations of low-rank gradients."""

from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.bases import Bases, eliminate
from consensus_opt.compression.gradients.low_rank.fused import FusedProducts, fused_eliminate
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.low_rank.sides import Sides
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.self_check import DEVICE_TYPE, check_kernels, noise

_SHAPES = (70, 133), (33, 40)
_SHARED = "bases", "gradient"
"""All ranks compute these results, so their bits count."""


class Arithmetic(NamedTuple):
    """One implementation of the operations that have two."""

    products: Callable[[Sequence[Matrix]], Products]
    eliminate: Callable[[Tensor], Tensor]


PLAIN = Arithmetic(Products, eliminate)
FUSED = Arithmetic(FusedProducts, fused_eliminate)


def arithmetic_for(device: torch.device, dtype: torch.dtype, workers: int) -> Arithmetic:
    """Return the fastest one for such weights; only the first call waits for a GPU."""
    suits_kernels = device.type == DEVICE_TYPE and dtype in ADDRESSABLE and workers == 1
    return FUSED if suits_kernels and has_kernels(device) else PLAIN


@cache
def has_kernels(device: torch.device) -> bool:
    """Tell whether low-rank gradients use the kernels on this device."""
    return check_kernels("low-rank gradients", difference, device)


def difference(device: torch.device, ranks: Sequence[int] = (5, 2)) -> str:
    """Name the first result in which the kernels differ from the plain operations, if any."""
    for dtype in ADDRESSABLE:
        fused = results(FUSED, ranks, dtype, device)
        for name, expected in results(PLAIN, ranks, dtype, device).items():
            allowed = 0 if name in _SHARED else 0.02 * expected.abs().max()  # TF32, or bf16
            if not (fused[name] - expected).abs().max() <= allowed:
                return name
    return ""


def results(
    arithmetic: Arithmetic, ranks: Sequence[int], dtype: torch.dtype, device: torch.device
) -> dict[str, Tensor]:
    """Take one step with two matrices, at an unaligned place of a bucket."""
    random = np.random.RandomState(0)  # NumPy never changes this stream, and it is ours alone
    sides = Sides(_SHAPES, device)
    bases = Bases(sides, arithmetic.eliminate)
    mean = torch.zeros(max(ranks), sides.length, dtype=torch.float32, device=device)
    matrices, start = [], 3
    for number, (shape, rank) in enumerate(zip(_SHAPES, ranks, strict=True)):
        for places in sides.rows(number), sides.columns(number):
            mean[:rank, places] = noise(random, device, rank, places.stop - places.start).pow(3)
        residual, offset = noise(random, device, 2, 1, *shape)
        places_of_sides = sides.rows(number), sides.columns(number)
        matrices.append(Matrix(rank, *places_of_sides, residual, offset.to(dtype), start))
        start += residual.numel()
    mean[1, sides.rows(0)] = mean[0, sides.rows(0)]  # a dependent vector
    bases.follow(mean)

    products = arithmetic.products(matrices)
    flat = noise(random, device, start + 1).to(dtype)
    own = torch.zeros_like(mean)[None]
    products.take(flat, bases, own)
    products.expand(mean / 128, bases, flat)
    kept, reach = noise(random, device, 2, 1, sides.length).abs()
    products.look_ahead(kept, reach, 0.75)
    return {
        "bases": bases.vectors,
        "gradient": flat.float(),
        "factors": own,
        "residual": torch.cat([each.residual.flatten() for each in matrices]),
        "offset": torch.cat([each.offset.flatten().float() for each in matrices]),
    }
