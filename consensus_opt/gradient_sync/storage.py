"""Tells ``low_rank_gradients()`` where an engine keeps the weights that take a worker's offsets.

An offset is subtracted from the weights during a training pass (see ``low_rank``). The weights are
written in place, through ``.data``. So their addresses stay valid for compiled code and for an
engine's flat buffers, and autograd, which has saved them, sees no write.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from torch import Tensor

from consensus_opt.transports.tensors import local


class Offset(NamedTuple):
    """Some weights, and what a training pass subtracts from them."""

    weights: Tensor
    values: Tensor


class Storage:
    """Finds the weights of plain parameters, for buckets that hold gradients in row-major order.

    An engine that shards parameters or keeps copies of them overrides the methods.
    """

    def values(self, parameter: Any) -> Tensor | None:
        """Return the weights whose gradient this rank exchanges; None if they take no offset.

        Their row-major order is that of the gradient in its bucket.
        """
        return local(parameter).data

    def first(self, parameter: Any) -> int:
        """Return where those weights begin in the whole parameter, if they are a flat slice."""
        return 0

    def share(self, own: Callable[[], Iterable[Offset]]) -> list[Offset]:
        """Return the offsets of other ranks that this rank's passes need; collective in a node."""
        return []

    def after_write(self) -> None:
        """Let the engine's streams wait for the weights that have just been written."""

    def release(self) -> None:
        """Drop the engine's gathered copies of the weights, without communicating."""


class InMemoryOrder(Storage):
    """Serves buckets that hold each gradient with the strides of its parameter, as DDP's do."""

    def values(self, parameter: Tensor) -> Tensor | None:
        data = local(parameter).data
        if data.is_contiguous():
            return data
        return data.permute(sorted(range(data.dim()), key=data.stride, reverse=True))
