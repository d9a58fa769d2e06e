"""How a worker agrees with the others before each collective call (contract C3).

``Checks`` runs a ``Check``, moves this worker's clock (its count of steps) on to the largest clock
of all workers, and puts the parameters in the same order on all ranks.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.worker import alignment
from consensus_opt.worker.check import Check
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import FILE_CALLS, Agreement, Call, describe
from consensus_opt.worker.parameters import Named
from consensus_opt.worker.state import State


class Owner(Protocol):
    """What :class:`Checks` needs of its ``Worker``."""

    context: Context
    state: State

    def assign(self, **changes: Any) -> None: ...
    def begin_call(self) -> None: ...


class Checks:
    """The checks of one worker."""

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        # Whether the shards were compared after a step. Equal initial values prove little.
        self._knows_replicated = False

    @torch.no_grad()
    def start(self, tensors: Iterable[Tensor], if_resumed: bool = True, refusal: str = "") -> None:
        """Compare the ranks, and give them rank 0's values of the tensors in which they differ.

        Args:
            tensors: All ranks pass tensors with the same names and shapes.
            if_resumed: Whether to broadcast even if the job has already taken a step.
            refusal: If given, parameters that differ raise a ``ValueError`` with this text.
        """
        context = self._owner.context
        named = context.inventory.named(tensors)
        if context.transport.size == 1 and (context.ranks_per_node == 1 or context.is_elastic):
            return
        with context.guard.hold():
            agreed = self._agree_on_start(named)
            if named and not context.inventory.is_named:
                alignment.check_order(context)
            self._take_values_of_rank_0(named if if_resumed or agreed.clock == 0 else None, refusal)
            context.refresh()

    def _agree_on_start(self, named: Named) -> Agreement:
        layouts = alignment.layouts(self._owner.context, "start value", named)
        return self.before_call(Call.START, layouts)

    def _take_values_of_rank_0(self, named: Named | None, refusal: str) -> None:
        if named is None:
            return
        ordered = [named[name] for name in sorted(named)]
        unequal = alignment.differing(ordered, self._owner.context.transport.levels())
        if refusal and any(tensor.requires_grad for tensor in unequal):
            raise ValueError(refusal)
        self._broadcast(unequal)

    def before_call(self, call: Call, extra: Mapping[str, object] | None = None) -> Agreement:
        """Raise on all ranks unless all make this call; the caller holds the guard.

        ``extra`` describes what else has to be identical. Unless the call saves or loads a file,
        the worker also takes the agreed clock, and the ranks agree on the order of the parameters.
        """
        owner = self._owner
        if call is not Call.START:  # the other ranks may still load before the first step
            owner.begin_call()
        context = owner.context
        parameters = context.participants(owner.state.moved)
        text = describe(extra or {})
        check = Check(context, owner.state, call, parameters, text, context.engine.lr())
        check.start()
        check.wait()
        check.end()
        agreed = check.result()
        if call not in FILE_CALLS:
            owner.assign(clock=agreed.clock)
            self._align(call, owner.state.moved)
        return agreed

    def wait(self) -> None:
        """Wait for the transport's messages in flight, as taking the guard does."""
        with self._owner.context.guard.hold():
            pass

    @property
    def _must_find_replicated(self) -> bool:
        return self._owner.context.shards.size > 1 and not self._knows_replicated

    def _align(self, call: Call, moved: Container[int]) -> Buckets:
        """Return the parameters in buckets, in the same order on all ranks; collective.

        For a sharded replica, it also finds out which parameters all shards hold in full.
        """
        owner = self._owner
        parameters = owner.context.participants(moved)
        if call is Call.START or not parameters.is_ordered:
            owner.context = alignment.with_common_order(owner.context, set(parameters.named))
        if self._must_find_replicated:
            owner.context = alignment.with_replicated_parameters(owner.context)
            self._knows_replicated = owner.state.clock > 0
        return owner.context.participants(moved).x

    def _broadcast(self, tensors: Sequence[Tensor]) -> None:
        context = self._owner.context
        broadcast(context.transport, context.cut(tensors))
