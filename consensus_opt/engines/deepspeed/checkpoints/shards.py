"""Reads the state dict of one ZeRO shard, and refuses state that cannot be sharded anew.

ZeRO flattens each group of parameters into one tensor of master weights, and gives every rank a
slice. An optimizer's state can follow the weights to other ranks only if it has one value for each
weight, or is a number that all ranks share.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils._pytree import tree_leaves

_RECOMPUTED = frozenset({"RMS", "weight_norm", "adam_norm", "trust_ratio"})
"""Norms of a shard that Adafactor and LAMB compute anew in each step, before they use them."""


class Part(NamedTuple):
    """The values of one flattened parameter that lie in a rank's slice.

    Attributes:
        moments: The optimizer's tensors that have a value for each weight.
        scalars: The rest of the optimizer's state, such as its step.
    """

    name: str
    masters: Tensor
    moments: dict[str, Tensor]
    scalars: dict[str, Any]


def _keys(zero: dict[str, Any]) -> tuple[str, str]:
    """Return where a state dict of ZeRO has its master weights, and the optimizer's state dict."""
    if zero.get("zero_stage") == 3:
        return "fp32_flat_groups", "optimizer_state_dict"
    return "single_partition_of_fp32_groups", "base_optimizer_state"


def masters(zero: dict[str, Any]) -> Any:
    """Return the list of a rank's slices of the master weights."""
    of_masters, _ = _keys(zero)
    return zero[of_masters]


def base_optimizer(zero: dict[str, Any]) -> Any:
    """Return the state dict of the optimizer inside that of ZeRO."""
    _, of_optimizer = _keys(zero)
    return zero[of_optimizer]


def replaced(zero: dict[str, Any], slices: list[Tensor], entries: dict[str, Any]) -> dict[str, Any]:
    """Return a state dict with other master weights, and with other entries for the optimizer."""
    of_masters, of_optimizer = _keys(zero)
    return zero | {of_masters: slices, of_optimizer: zero[of_optimizer] | entries}


def group_numbers(zero: dict[str, Any], shapes: list[dict[str, Any]]) -> dict[str, int]:
    """Return the parameter group of each weight; stage 3 may cut a group into several slices."""
    groups = enumerate(base_optimizer(zero)["param_groups"])
    return {name: number for number, group in groups for i in group["params"] for name in shapes[i]}


def parts(
    zero: dict[str, Any], shapes: list[dict[str, Any]], rank: int, ranks: int
) -> Iterator[Part]:
    """Yield the parts in a rank's state dict; raise ``ValueError`` if it holds anything else."""
    slices = masters(zero)
    # The optimizer for bf16 has no stage, and saves its master weights with their padding.
    paddings = zero["group_paddings"] if zero.get("zero_stage") in (1, 2) else [0] * len(slices)
    gaps = zero.get("param_alignment_paddings") or [[0] * len(group) for group in shapes]
    states = _checked_states(base_optimizer(zero), len(slices))
    for number, own in enumerate(slices):
        size = own.numel() + paddings[number]
        if zero.get("zero_stage") == 3:
            places = _parts_at_stage_3(shapes[number], rank, ranks)
        else:
            places = _parts_below_stage_3(shapes[number], gaps[number], rank, size)
        moments, scalars = _split(states.get(number, {}), {own.numel(), size})
        for name, at in places:
            yield Part(name, own[at], {key: moment[at] for key, moment in moments.items()}, scalars)


def part_size(shape: Any, rank: int, ranks: int) -> int:
    """Return how many values of a parameter a rank holds at stage 3, without the padding."""
    size = math.prod(shape)
    padded = -(-size // ranks)
    return int(max(0, min(padded, size - rank * padded)))


def described(values: dict[str, Any]) -> dict[str, str]:
    """Return scalars or settings as texts, which are equal exactly if the numbers are equal."""
    keys = values.keys() - _RECOMPUTED - {"params"}
    return {key: repr([_number(leaf) for leaf in tree_leaves(values[key])]) for key in keys}


def _number(value: Any) -> Any:
    if isinstance(value, Tensor | np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, int | float):
        return float(value)
    return value if isinstance(value, list | str) else type(value).__name__


def _parts_below_stage_3(
    shapes: dict[str, Any], gaps: list[int], rank: int, size: int
) -> Iterator[tuple[str, slice]]:
    """Yield the name of each parameter in a rank's slice, with its place in the slice.

    ZeRO saves these places too, but they are wrong with ``"round_robin_gradients"``.
    """
    start = -rank * size
    for (name, shape), gap in zip(shapes.items(), gaps, strict=True):
        end = start + math.prod(shape)
        if max(start, 0) < min(end, size):
            yield name, slice(max(start, 0), min(end, size))
        start = end + gap


def _parts_at_stage_3(shapes: dict[str, Any], rank: int, ranks: int) -> Iterator[tuple[str, slice]]:
    start = 0
    for name, shape in shapes.items():
        yield name, slice(start, start + part_size(shape, rank, ranks))
        start += part_size(shape, 0, ranks)


def _checked_states(optimizer: Any, groups: int) -> dict[int, dict[str, Any]]:
    if not isinstance(optimizer, dict):
        raise ValueError("it was saved with 'elastic_checkpoint', which has another format")
    unknown = [key for key, value in optimizer.items() if tree_leaves(value) not in ([], [None])]
    unknown = [key for key in unknown if key not in ("state", "param_groups")]
    unknown += [key for key in optimizer["state"] if key not in range(groups)]
    for group in optimizer["param_groups"]:
        unknown += [key for key, value in group.items() if any(map(_is_array, tree_leaves(value)))]
    if unknown:
        raise ValueError(
            f"the optimizer has saved {unknown} beside the state of its parameters, and a "
            "conversion does not know how that depends on the shards"
        )
    return dict(optimizer["state"])


def _split(state: dict[str, Any], sizes: set[int]) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the moments and the scalars in the optimizer's state of one slice."""
    moments = {key: value for key, value in state.items() if _is_moment(value, sizes)}
    scalars = {key: value for key, value in state.items() if key not in moments}
    unknown = [
        f"{key!r} is {_kind(value)}"
        for key, value in scalars.items()
        if not all(map(_is_scalar, tree_leaves(value)))
    ]
    if unknown:
        raise ValueError(
            f"in the optimizer's state, {' and '.join(unknown)}; a conversion takes only numbers, "
            f"and floating-point tensors with a value for each of a shard's {max(sizes)} weights"
        )
    return moments, scalars


def _is_moment(value: Any, sizes: set[int]) -> bool:
    is_plain = type(value) is Tensor and value.is_floating_point() and not value.is_sparse
    return is_plain and value.ndim == 1 and len(value) in sizes


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor | np.ndarray) and math.prod(value.shape) > 2  # betas are two


def _is_scalar(value: Any) -> bool:
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim == 0
    return value is None or isinstance(value, int | float | str | np.generic)


def _kind(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a {type(value).__name__} of {value.dtype} and shape {tuple(value.shape)}"
    return f"a dict of {list(value)}" if isinstance(value, dict) else f"a {type(value).__name__}"
