"""How a ConsensusOptimizer finds the other workers."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.backends.detect import find_transport, timeout_of_job
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.gradient_sync.routes import find_route
from consensus_opt.optimizer.wrapper import Wrapper
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.transports.transport import Transport

_ROUNDS_OF: Any = WeakIdKeyDictionary()
"""For each inner optimizer, "script" or "prefix" if its latest method lets the workers differ."""


class Connection(Wrapper):
    """The transports of an optimizer; a copy of it has none until it connects."""

    _keeper: Keeper
    _timeout: float | None
    _replica_size: ReplicaSize
    _is_connected = False
    _shards = 1
    is_in_use = False
    """Whether the script has connected its own optimizer, to which ``consensus-opt run`` yields."""
    _is_scripts_own = True
    """False if ``consensus-opt run`` has created this optimizer, so a DDP still gets the hook."""

    @property
    def transport(self) -> Transport:
        """The transport to the other workers."""
        if not self._is_connected:
            raise RuntimeError(
                "this is a copy of an optimizer, and finds the other workers in its first step; "
                "call optimizer.connect() on all ranks to find them now"
            )
        return self._keeper.context.transport

    def connect(
        self, transport: Transport | None = None, shards: Transport | None = None
    ) -> Transport:
        """Set the transports to the other workers and to the other shards of this replica.

        Without arguments, it finds the workers if they are not known: in an unpickled copy, and
        after a restart of elastic training.
        """
        self._connect(transport, shards)
        if self.transport.drain is not None:  # the caller's messages would mix with those in flight
            self._keeper.drain()
        return self.transport

    def _connect(
        self,
        transport: Transport | None = None,
        shards: Transport | None = None,
        is_default: bool = False,
    ) -> None:
        keeper = self._keeper
        if transport is not None:
            self._attach(transport, shards, is_default)
            keeper.open()
            return
        new = keeper.context.engine.new_transport()
        if new is not None:
            keeper.connect(new, restarted=True)
            keeper.checks.start([])
            new.attach(self)
            keeper.route.transport = new
            keeper.route_gradients()
            keeper.open()
        elif not self._is_connected:
            if self._shards > 1:
                raise RuntimeError(
                    f"this is a copy of the optimizer of a replica in {self._shards} shards, and "
                    "does not know their ranks; write optimizer.connect(transport, shards)"
                )
            self._connect(self._find_transport(), is_default=True)

    def _attach(self, transport: Transport, shards: Transport | None, is_default: bool) -> None:
        """Use these transports, and route the gradients, without communicating."""
        keeper = self._keeper
        keeper.connect(transport, shards)
        self._is_connected = True
        if self._is_scripts_own:
            Connection.is_in_use = True
            UNDER_PREFIX.clear()
        self._shards = keeper.context.shards.size
        transport.attach(self)
        route = find_route(self, transport, is_default)
        if type(route) is not type(keeper.route):  # otherwise the old one knows more
            keeper.route = route
        keeper.route.transport = transport
        keeper.route_gradients()

    def _earlier_rounds(self) -> str:
        """Return whose earlier wrapper of the inner optimizer has let the workers differ."""
        return _ROUNDS_OF.get(self._inner, "") if isinstance(self._inner, Optimizer) else ""

    def _note_method(self) -> None:
        """Leave word for a later wrapper of the inner optimizer."""
        context = self._keeper.context
        if context.transport.size > 1 and isinstance(self._inner, Optimizer):
            owner = "script" if self._is_scripts_own else "prefix"
            _ROUNDS_OF[self._inner] = owner if context.has_rounds else ""

    def _find_transport(self) -> Transport:
        own = self._keeper.workers.find_transport(self._timeout, self._replica_size)
        if own is not None:
            return own
        model = next(iter(self._keeper.context.inventory.models), None)
        return find_transport(self._timeout or timeout_of_job(model), None, self._replica_size)
