"""How a ConsensusOptimizer finds the other workers."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.backends.detect import find_transport
from consensus_opt.backends.gradients.averager import remove_hooks_across_workers
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.optimizer.wrapper import Wrapper
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.transports.transport import Transport

_HAS_ROUNDS: Any = WeakIdKeyDictionary()
"""Has the inner optimizers whose latest method lets the workers differ."""


class Connection(Wrapper):
    """The transports of an optimizer; a copy of it has none until it connects."""

    _rounds: Keeper
    _timeout: float | None
    _replica_size: ReplicaSize
    _is_connected = False
    _shards = 1
    is_in_use = False
    """Whether this process has connected any optimizer, to which ``consensus-opt run`` yields."""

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
            rounds.connect(transport, shards)
            self._is_connected = Connection.is_in_use = True
            self._shards = rounds.context.shards.size
            transport.attach(self)
            rounds.hook_gradients(self, is_default)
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
        if context.method.keeps_workers_identical:
            self._rounds.are_identical = not _HAS_ROUNDS.pop(self._inner, False)
        else:
            remove_hooks_across_workers(context.engine.parameters())
            _HAS_ROUNDS[self._inner] = True

    def _find_transport(self) -> Transport:
        if own := self._rounds.workers.find_transport(self._timeout, self._replica_size):
            return own
        keeps_ddp = self._rounds.context.method.keeps_workers_identical
        model = None if keeps_ddp else next(iter(self._rounds.context.inventory.models), None)
        return find_transport(self._timeout, model, self._replica_size)
