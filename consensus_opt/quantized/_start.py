"""Broadcasts the tensors that no DDP holds when identical workers start.

Such a tensor may be rank-local, like a shard of a classifier. So it is broadcast only if the script
asks for that, or when a DDP is constructed around it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.rounds._agreement.alignment import differing
from consensus_opt.rounds._agreement.handshake import common
from consensus_opt.rounds.context import Context
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.transports.tensors import layout

_POSTPONED_BY: Any = WeakIdKeyDictionary()


class Postponed:
    """The parameters that one optimizer broadcasts when a DDP is constructed around them.

    The newest optimizer takes a parameter over. A discarded one thus makes no collective call,
    which would hang if other ranks had already garbage-collected it.
    """

    def add(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            _POSTPONED_BY[parameter] = self

    def take(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Remove and return those of these parameters that this optimizer has to broadcast."""
        found = [p for p in parameters if _POSTPONED_BY.get(p) is self]
        for parameter in found:
            del _POSTPONED_BY[parameter]
        return found


@torch.no_grad()
def broadcast_matching(context: Context, tensors: Iterable[Tensor]) -> None:
    """Broadcast the tensors that have the same name, shape and dtype on all ranks; collective."""
    named = context.inventory.named(tensors)
    described = {f"{name} {layout(named[name])}": named[name] for name in sorted(named)}
    levels = context.transport.levels()
    with context.guard.hold():
        matching = common(levels, described)
        unequal = differing([described[each] for each in matching], levels)
        broadcast(context.transport, context.cut(unequal))
