"""Chooses between the fused kernels and the plain operations of low-rank gradients."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache, partial
from itertools import product
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.bases import Bases
from consensus_opt.compression.gradients.low_rank.fused import (
    FusedBases,
    FusedProducts,
    FusedShifts,
)
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.low_rank.shifts import Shifts
from consensus_opt.compression.gradients.low_rank.sides import Sides
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.self_check import DEVICE_TYPE, check_kernels, noise

_EXACT = "bases", "scales", "gradient", "saved weights", "shifted weights", "restored weights"
"""All ranks compute these results, or keep them, so their bits count."""


class Case(NamedTuple):
    """Matrices for a comparison, which follow each other in a bucket from the place ``start``."""

    shapes: Sequence[tuple[int, int]]
    ranks: Sequence[int]
    start: int


CASES = Case([(70, 133), (33, 40)], (5, 2), 3), Case([(300, 72), (8, 8), (33, 40)], (24, 0, 3), 4)
"""The kernels have a variant for buckets whose rows all begin at multiples of four."""


class Arithmetic(NamedTuple):
    """One implementation of the operations that have two."""

    bases: Callable[[Sides], Bases]
    products: Callable[[Sequence[Matrix]], Products]
    shifts: Callable[[torch.device], Shifts]


PLAIN = Arithmetic(Bases, Products, Shifts)
FUSED = Arithmetic(FusedBases, FusedProducts, FusedShifts)


def arithmetic_for(device: torch.device, dtype: torch.dtype, workers: int) -> Arithmetic:
    """Return the fastest one for such weights; only the first call waits for a GPU."""
    if device.type != DEVICE_TYPE or dtype not in ADDRESSABLE or not has_kernels(device, (dtype,)):
        return PLAIN
    return FUSED if workers == 1 else FUSED._replace(products=Products)


@cache
def has_kernels(device: torch.device, dtypes: tuple[torch.dtype, ...] = ADDRESSABLE) -> bool:
    """Tell whether low-rank gradients use the kernels on this device, for such weights."""
    return check_kernels("low-rank gradients", partial(difference, dtypes=dtypes), device)


def difference(
    device: torch.device, cases: Sequence[Case] = CASES, dtypes: Sequence[torch.dtype] = ADDRESSABLE
) -> str:
    """Name the first result in which the kernels differ from the plain operations, if any."""
    for case, dtype in product(cases, dtypes):
        fused = results(FUSED, case, dtype, device)
        for name, expected in results(PLAIN, case, dtype, device).items():
            allowed = 0 if name in _EXACT else 0.02 * expected.abs().max()  # TF32, or bf16
            if not (fused[name] - expected).abs().max() <= allowed:
                return name
    return ""


def results(
    arithmetic: Arithmetic, case: Case, dtype: torch.dtype, device: torch.device
) -> dict[str, Tensor]:
    """Take one step."""
    random = np.random.RandomState(0)  # NumPy never changes this stream, and it is ours alone
    sides = Sides(case.shapes, device)
    bases = arithmetic.bases(sides)
    mean = torch.zeros(max(case.ranks), sides.length, dtype=torch.float32, device=device)
    matrices, start = [], case.start
    for number, (shape, rank) in enumerate(zip(case.shapes, case.ranks, strict=True)):
        places_of_sides = sides.rows(number), sides.columns(number)
        for places in places_of_sides:
            mean[:rank, places] = noise(random, device, rank, places.stop - places.start).pow(3)
        residual, offset = (noise(random, device, 1, *shape) for _ in range(2))
        matrices.append(Matrix(rank, *places_of_sides, residual, offset.to(dtype), start))
        start += residual.numel()
    mean[1, sides.rows(0)] = mean[0, sides.rows(0)]  # a dependent vector
    for _ in range(2):
        bases.follow(mean, case.ranks)

    flat = noise(random, device, start + 1).to(dtype)
    found = _shifted(arithmetic.shifts(device), matrices, flat.clone())
    products = arithmetic.products([each for each in matrices if each.rank])
    own = torch.zeros_like(mean)[None]
    products.take(flat, bases, own)
    products.expand(mean / 128, bases, flat)
    kept, reach = noise(random, device, 2, 1, sides.length).abs()
    products.look_ahead(kept, reach, 0.75)
    return found | {
        "bases": torch.cat([bases.vectors, bases.projectors]),
        "scales": torch.cat([bases.squares, bases.scales]),
        "gradient": flat.float(),
        "factors": own,
        "residual": torch.cat([each.residual.flatten() for each in matrices]),
        "offset": torch.cat([each.offset.flatten().float() for each in matrices]),
    }


def _shifted(shifts: Shifts, matrices: Sequence[Matrix], weights: Tensor) -> dict[str, Tensor]:
    offsets = [each.offset if each.rank else None for each in matrices]
    with ExitStack() as undo:
        saved = shifts.subtract([each.of(weights) for each in matrices], offsets, undo)
        found = {"saved weights": saved, "shifted weights": weights.clone()}
    return found | {"restored weights": weights}
