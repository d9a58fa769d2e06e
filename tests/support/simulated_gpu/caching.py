"""What the simulated GPU caches about an operation, because torch's fake tensors are slow."""

from typing import Any, NamedTuple

import torch
from torch import Tensor

_ATEN: Any = torch.ops.aten


class CachedResult(NamedTuple):
    """What an operation has returned.

    Attributes:
        kind: The type of the result, such as a tensor or a list.
        outputs: For each tensor, its position among the arguments, or its layout if it is new.
    """

    kind: type
    outputs: list[Any]


def is_repeatable(op: Any) -> bool:
    """Tell whether an operation's result can be cached.

    It may return only its own arguments, and new tensors whose layouts follow from theirs.
    """
    is_special = op in (_ATEN._unsafe_view.default, _ATEN.set_.source_Storage_storage_offset)
    return (
        op.namespace == "aten"
        and not (is_special or "range" in op.__name__ or torch.Tag.inplace_view in op.tags)
        and all("Tensor" in str(each.type) for each in op._schema.returns)
    )


def layout_of(value: Any) -> Any:
    """Return the part of the cache's key that stands for one argument."""
    if not isinstance(value, Tensor):
        return float if isinstance(value, float) else (type(value), value)
    return value.shape, value.stride(), value.dtype, getattr(value, "fake_device", None)
