"""How a ConsensusOptimizer finds the other workers."""

from typing import Any
from weakref import ref

from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.backends.detect import find_transport, timeout_of_job
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.gradient_sync.routes import find_route
from consensus_opt.optimizer.views import Workers
from consensus_opt.transports.transport import Transport

_ROUNDS_OF: Any = WeakIdKeyDictionary()
"""For each inner optimizer, who has last wrapped it with a method that lets the workers differ.

The value is "script", "prefix" (for ``consensus-opt run``), or empty after any other method.
"""


class Connection:
    """The transports of an optimizer. A copy of the optimizer has none until it connects.

    Attributes:
        is_in_use: Whether the script has connected a ConsensusOptimizer of its own in this process.
            ``consensus-opt run`` then leaves the training to it.
        is_open: Whether this optimizer has transports.
        shards: The number of shards of its replica.
    """

    is_in_use = False
    is_open = False
    shards = 1
    timeout: float | None = None
    replica_size: ReplicaSize = None

    def __init__(self, optimizer: Any, workers: Workers, is_scripts_own: bool) -> None:
        self._optimizer = ref(optimizer)
        self._inner = optimizer.inner
        self._workers = workers
        self._is_scripts_own = is_scripts_own

    def open(
        self,
        transport: Transport | None = None,
        shards: Transport | None = None,
        is_default: bool = False,
    ) -> None:
        """Use these transports, or find the workers if they are unknown or have changed."""
        worker = self._workers.own
        if transport is not None:
            self.attach(transport, shards, is_default)
            worker.open()
            return
        new = worker.context.engine.new_transport()
        if new is not None:
            if self._workers.rounds is not None:
                self._workers.rounds.note_restart()
            worker.connect(new)
            worker.checks.start([])
            new.attach(self._optimizer())
            worker.route.transport = new
            worker.route_gradients()
            worker.open()
        elif not self.is_open:
            if self.shards > 1:
                raise RuntimeError(
                    f"this is a copy of the optimizer of a replica in {self.shards} shards, and "
                    "does not know their ranks; write optimizer.connect(transport, shards)"
                )
            self.open(self.find_transport(), is_default=True)

    def attach(self, transport: Transport, shards: Transport | None, is_default: bool) -> None:
        """Use these transports, and route the gradients, without communicating."""
        worker = self._workers.own
        worker.connect(transport, shards)
        self.is_open = True
        if self._is_scripts_own:
            Connection.is_in_use = True
            UNDER_PREFIX.clear()
        self.shards = worker.context.shards.size
        transport.attach(self._optimizer())
        route = find_route(self._optimizer(), transport, is_default)
        # A route of the same kind is kept, with what it has learned so far.
        if type(route) is not type(worker.route):
            worker.route = route
        worker.route.transport = transport
        worker.route_gradients()

    def earlier_rounds(self) -> str:
        """Tell who has wrapped the inner optimizer before, and has let the workers differ.

        The result is "script", "prefix" (for ``consensus-opt run``), or empty if nobody has.
        """
        return _ROUNDS_OF.get(self._inner, "") if isinstance(self._inner, Optimizer) else ""

    def note_method(self) -> None:
        """Record whether the workers may differ, for ``earlier_rounds`` of a later wrapper."""
        if self._workers.context.transport.size > 1 and isinstance(self._inner, Optimizer):
            owner = "script" if self._is_scripts_own else "prefix"
            _ROUNDS_OF[self._inner] = owner if self._workers.has_rounds else ""

    def find_transport(self) -> Transport:
        """Return the transport of an elastic job, or of the backend that runs in this process."""
        own = self._workers.own.collectives.find_transport(self.timeout, self.replica_size)
        if own is not None:
            return own
        model = next(iter(self._workers.context.inventory.models), None)
        return find_transport(self.timeout or timeout_of_job(model), self.replica_size)
