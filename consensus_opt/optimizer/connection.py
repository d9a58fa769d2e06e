"""How a ConsensusOptimizer finds the other workers, and the DDP that is around its parameters."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.backends.detect import find_transport
from consensus_opt.backends.gradients.averager import stop_quantizing
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.optimizer.arguments import check_quantized
from consensus_opt.optimizer.wrapper import Wrapper
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._self_check import has_kernels
from consensus_opt.rounds.engine import ReducingEngine
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.transport import Transport

if TYPE_CHECKING:
    from consensus_opt.backends.ddp_watch import DDPWatch

_HAS_ROUNDS: Any = WeakIdKeyDictionary()
"""For each inner optimizer, whether its latest method lets the workers differ."""


class Connection(Wrapper):
    """The transports of an optimizer; a copy of it has none until it connects."""

    _rounds: Rounds
    _timeout: float | None
    _replica_size: ReplicaSize
    _is_connected = False
    _shards = 1
    _ddp: DDPWatch | None = None

    @property
    def transport(self) -> Transport:
        """The transport to the other workers."""
        if not self._is_connected:
            raise RuntimeError(
                "this is a copy of an optimizer, and finds the other workers in its first step; "
                "call optimizer.connect() on all ranks to find them now"
            )
        return self._rounds.context.transport

    def connect(
        self, transport: Transport | None = None, shards: Transport | None = None
    ) -> Transport:
        """Set the transports to the other workers and to the other shards of this replica.

        Without arguments, it finds the workers if they are not known: in an unpickled copy, and
        after a restart of elastic training.
        """
        self._connect(transport, shards)
        if self.transport.drain is not None:  # the caller's messages would mix with those in flight
            self._rounds.drain()
        return self.transport

    def _connect(
        self,
        transport: Transport | None = None,
        shards: Transport | None = None,
        is_default: bool = False,
    ) -> None:
        rounds = self._rounds
        if transport is not None:
            if rounds.context.exchange is not None:
                check_quantized(transport, shards, rounds.context.engine)
            rounds.connect(transport, shards)
            self._is_connected = True
            self._shards = rounds.context.shards.size
            transport.attach(self)
            if rounds.context.exchange is not None:
                self._hook_gradients(transport, rounds.context.exchange)
            else:
                self._ddp = self._ddp or self._watch_ddp(transport, is_default)
        elif (new := rounds.context.engine.new_transport()) is not None:
            rounds.connect(new, restarted=True)
            rounds.checks.start([])
            new.attach(self)
        elif not self._is_connected:
            if self._shards > 1:
                raise RuntimeError(
                    f"this is a copy of the optimizer of a replica in {self._shards} shards, and "
                    "does not know their ranks; write optimizer.connect(transport, shards)"
                )
            self._connect(self._find_transport(), is_default=True)

    def _follow_earlier_method(self) -> None:
        """Take over, if the running script changes to or from ``quantized_gradients()``."""
        context = self._rounds.context
        if context.transport.size == 1 or not isinstance(self._inner, Optimizer):
            return
        has_rounds = context.exchange is None
        if has_rounds:
            stop_quantizing(context.engine.parameters())
        elif _HAS_ROUNDS.get(self._inner):
            self._rounds.assign(is_apart=True)
        _HAS_ROUNDS[self._inner] = has_rounds

    def _find_transport(self) -> Transport:
        if own := self._rounds.workers.find_transport(self._timeout, self._replica_size):
            return own
        keeps_ddp = self._rounds.context.exchange is not None
        model = None if keeps_ddp else next(iter(self._rounds.context.inventory.models), None)
        return find_transport(self._timeout, model, self._replica_size)

    def _hook_gradients(self, transport: Transport, exchange: Exchange) -> None:
        """Give the exchange the gradients of each backward pass; stacked workers have none."""
        if exchange.ranks == 1 or transport.batch:
            return
        from consensus_opt.backends import ddp_watch
        from consensus_opt.quantized import _ddp as quantized

        context = self._rounds.context
        for device in {p.device for p in context.engine.parameters() if p.is_cuda}:
            has_kernels(device)  # the first call waits for the GPU, which no backward pass should
        if isinstance(context.engine, ReducingEngine):
            context.engine.hook_gradients(exchange, transport)
        elif not hasattr(transport.levels()[-1], "group"):  # only torch.distributed has one
            quantized.hook_optimizer(self, transport, exchange)
        elif self._ddp is None:
            hook = partial(quantized.hook_ddp, exchange)
            parameters, models = context.engine.parameters, context.inventory.models
            self._ddp = ddp_watch.DDPWatch(None, parameters, models, hook)

    def _watch_ddp(self, transport: Transport, is_default: bool) -> DDPWatch | None:
        context = self._rounds.context
        if context.is_elastic or not dist.is_available():
            return None
        from consensus_opt.backends.ddp_watch import watch

        return watch(transport, is_default, context.engine.parameters, context.inventory.models)
