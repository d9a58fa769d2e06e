"""Finds where an engine stores each parameter, for the check that the workers are identical.

Master weights count too, because half precision hides their low bits. Padding does not count,
because ZeRO never clears it.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def stored_values(engine: Any) -> dict[Tensor, list[Tensor]]:
    """Return this rank's part of each parameter and of its master weights, as views."""
    optimizer = engine.optimizer
    stage = engine.zero_optimization_stage()
    if stage == 3:
        return _partitions(optimizer)
    if stage:
        return {p: [p, *_fragment(p)] for group in optimizer.bit16_groups for p in group}
    found: dict[Tensor, list[Tensor]] = {}
    for number, weights in enumerate(getattr(optimizer, "fp16_groups", ())):
        masters = optimizer.param_groups[number]["params"]
        if len(masters) < len(weights):  # one flat tensor holds all of them
            masters = torch.split(masters[0].detach(), [p.numel() for p in weights])
        found |= {p: [p, master] for p, master in zip(weights, masters, strict=True)}
    return found


def _fragment(parameter: Any) -> list[Tensor]:
    """Return the master weights of a parameter at stage 1 or 2, if this rank has any of them."""
    mapping = getattr(parameter, "_hp_mapping", None)
    fragment = getattr(mapping, "hp_fragment", None)
    return [] if fragment is None else [fragment]


def _partitions(zero: Any) -> dict[Tensor, list[Tensor]]:
    rank = zero.dp_process_group.rank()
    found = {}
    for weights, masters in zip(zero.fp16_groups, zero.fp32_partitioned_groups_flat, strict=True):
        start = 0
        for weight in weights:
            size = weight.partition_numel()
            held = min(size, max(0, weight.ds_numel - rank * size))
            master = masters.detach()[start : start + held]
            found[weight] = [weight.ds_tensor.detach()[:held], master]
            start += size
    return found
