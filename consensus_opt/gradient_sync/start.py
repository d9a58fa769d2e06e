"""Broadcasts the tensors that no DDP holds when identical workers start.

Such a tensor may be rank-local, like a shard of a classifier. So it keeps rank 0's values only if
the script asks for that, or when a DDP is constructed around it.

If no DDP exists yet, nobody knows which parameters it will hold, and the script may already copy
them, as for a moving average. So all get rank 0's values at once, and each rank gets its own back
where the DDP leaves a parameter out.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.compression.checksums import checksum
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.transports.tensors import layout
from consensus_opt.worker.alignment import differing
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import common

_POSTPONED_BY: Any = WeakIdKeyDictionary()
"""For each parameter whose broadcast is postponed, the ``Postponed`` that is responsible."""


class Postponed:
    """The parameters that one optimizer broadcasts when a DDP is constructed around them.

    If several optimizers hold a parameter, the newest is responsible for it. A discarded optimizer
    thus makes no collective call, which would hang if other ranks had already garbage-collected it.
    """

    def __init__(self) -> None:
        # A parameter's own values, and the checksum of those that have replaced them.
        self._overwritten: dict[Tensor, tuple[Tensor, int]] = {}

    def add(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            _POSTPONED_BY.get(parameter, self).restore([parameter])
            _POSTPONED_BY[parameter] = self

    @torch.no_grad()
    def broadcast_for_now(self, context: Context, parameters: Iterable[Tensor]) -> None:
        """Broadcast these parameters, and keep this rank's values on the CPU; collective."""
        with context.guard.hold():
            unequal = _matching_and_unequal(context, parameters)
            copies = [p.detach().to("cpu", copy=True) for p in unequal]
            broadcast(context.transport, context.cut(unequal))
        for parameter, own in zip(unequal, copies, strict=True):
            self._overwritten[parameter] = own, int(checksum(parameter.detach()))

    def restore(self, parameters: Iterable[Tensor] | None = None) -> None:
        """Undo ``broadcast_for_now`` for these parameters, or for all if None is given.

        A parameter that the script has written to since the broadcast is left as it is.
        """
        for parameter in list(self._overwritten if parameters is None else parameters):
            if parameter in self._overwritten:
                own, broadcast_checksum = self._overwritten.pop(parameter)
                values = parameter.data
                if values.shape == own.shape and int(checksum(values)) == broadcast_checksum:
                    values.copy_(own)

    def forget(self) -> None:
        """Free this rank's own values."""
        self._overwritten = {}

    def take(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Remove and return those of these parameters that this optimizer has to broadcast."""
        found = [p for p in parameters if _POSTPONED_BY.get(p) is self]
        for parameter in found:
            del _POSTPONED_BY[parameter]
            self._overwritten.pop(parameter, None)
        return found


@torch.no_grad()
def broadcast_matching(context: Context, tensors: Iterable[Tensor]) -> None:
    """Broadcast the tensors that have the same name, shape and dtype on all ranks; collective."""
    with context.guard.hold():
        unequal = _matching_and_unequal(context, tensors)
        broadcast(context.transport, context.cut(unequal))


def _matching_and_unequal(context: Context, tensors: Iterable[Tensor]) -> list[Tensor]:
    named = context.inventory.named(tensors)
    described = {f"{name} {layout(named[name])}": named[name] for name in sorted(named)}
    levels = context.transport.levels()
    matching = common(levels, described)
    return differing([described[each] for each in matching], levels)
