"""Tells low-rank messages where the model's matrices lie in ZeRO's flat master weights."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch.distributed as dist

from consensus_opt.compression.parameters.matrices import Matrix, mark_matrices, sides_of


def mark_masters(engine: Any) -> None:
    """Mark the whole rows that this rank holds of each weight. Other masters have their shapes."""
    zero = engine.optimizer
    if int(engine.zero_optimization_stage()) == 3:
        rank = dist.get_rank(zero.dp_process_group)
        for weights, flat in zip(zero.fp16_groups, zero.fp32_partitioned_groups_flat, strict=True):
            mark_matrices(flat, _at_stage_3(weights, rank))
    elif groups := getattr(zero, "bit16_groups", None) or getattr(zero, "bf16_groups", None):
        for weights, group in zip(groups, zero.param_groups, strict=True):
            for flat in group["params"]:
                mark_matrices(flat, _in_fragments(weights))


def _at_stage_3(weights: Sequence[Any], rank: int) -> Iterator[Matrix]:
    """Each weight is cut into equal pieces, and a master holds one piece after the other."""
    start = 0
    for weight in weights:
        size = weight.ds_tensor.numel()
        held = range(rank * size, min(weight.ds_numel, (rank + 1) * size))
        yield from _whole_rows(weight.ds_shape, held, start)
        start += size


def _in_fragments(weights: Sequence[Any]) -> Iterator[Matrix]:
    for weight in weights:
        if (mapping := getattr(weight, "_hp_mapping", None)) is not None:
            first = int(mapping.lp_fragment_address.start)
            held = range(first, first + int(mapping.lp_fragment_address.numel))
            yield from _whole_rows(weight.shape, held, int(mapping.hp_fragment_address.start))


def _whole_rows(shape: Sequence[int], held: range, start: int) -> Iterator[Matrix]:
    """Yield the matrix among these values of a weight, which begin at ``start`` in the master."""
    if not held:
        return
    _, width = sides_of(shape)
    rows = range(math.ceil(held.start / width), held.stop // width)
    if rows:
        yield Matrix(start + rows.start * width - held.start, len(rows), width)
