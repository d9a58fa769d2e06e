"""The gradient route without DDP, as under Horovod and MPI: hooks on the parameters.

The ranks may run different backward passes, so a ``GradientAverager`` negotiates what to average.
"""

from typing import Any, cast
from weakref import WeakKeyDictionary, ref

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.gradients.averager import Connection, GradientAverager, averager_of
from consensus_opt.backends.gradients.coordinator import Coordinator
from consensus_opt.backends.gradients.hooks import remove_hooks_across_workers
from consensus_opt.backends.replicas import ReplicaTransport
from consensus_opt.backends.route import Route
from consensus_opt.gradient_sync.buckets import reduction_of
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.transports.transport import Transport


class _Negotiation:
    """The transport and the coordinator with which all ranks agree on the gradients to average.

    Creating it is collective.
    """

    def __init__(self, transport: Transport) -> None:
        if isinstance(transport, ReplicaTransport) and transport.world is not None:
            requests = transport.world.split([range(transport.world.size)])
            requests.bucket_bytes = transport.gradients.bucket_bytes  # a rank sends only a shard
        else:
            assert isinstance(transport, BackendTransport)
            requests = cast(BackendTransport, transport.duplicate())
        self.requests = requests
        self.coordinator, self.keys = Coordinator.connect(requests, spans_workers=True)
        self.users = 0  # the routes that have opened it, and not closed it


_NEGOTIATIONS: WeakKeyDictionary[Transport, _Negotiation] = WeakKeyDictionary()
"""The copy of an optimizer shares its transport, and so its negotiation."""


class HookRoute(Route):
    """Gives an optimizer the averager that its setting needs; a worker of one rank needs none."""

    def __init__(self, optimizer: Any, transport: Transport) -> None:
        super().__init__(transport)
        self._optimizer: Any = ref(optimizer)
        self._setting: tuple[Transport, Exchange | None] | None = None
        self._negotiates_over: Transport | None = None  # its key in _NEGOTIATIONS

    def within_worker(self) -> None:
        if not self._begin_setting(None):
            return
        if self.transport.size > 1:
            remove_hooks_across_workers(self._optimizer().workers.engine.parameters())
        transport = self.transport
        if isinstance(transport, ReplicaTransport):
            self.check_within_worker()
            connection = Connection(transport.gradients, transport.coordinator, transport.keys)
            GradientAverager(self._optimizer(), lambda: connection)

    def across_workers(self, exchange: Exchange) -> None:
        self.check_across_workers()
        if self._begin_setting(exchange):
            GradientAverager(self._optimizer(), self._open_negotiation, reduction_of(exchange))

    def _begin_setting(self, exchange: Exchange | None) -> bool:
        """Remove the averager of the earlier setting; return False if the setting is the same."""
        if self._setting == (self.transport, exchange):
            return False
        self._setting = self.transport, exchange
        if (averager := averager_of(self._optimizer())) is not None:
            averager.remove()
        return True

    def check_within_worker(self) -> None:
        if isinstance(self.transport, ReplicaTransport):
            self.transport.requests.check_hooks(self._is_on_gpus)

    def check_across_workers(self) -> None:
        transport = self.transport
        is_split = isinstance(transport, ReplicaTransport) and transport.world is not None
        if not (is_split or isinstance(transport, BackendTransport)):
            raise TypeError(
                f"transport is {transport!r}, and the method has to reach all ranks of "
                'the job; leave transport= out, and write replica_size="node"'
            )
        transport.levels()[-1].check_hooks(self._is_on_gpus)

    @property
    def _is_on_gpus(self) -> bool:
        return all(p.is_cuda for p in self._optimizer().workers.engine.parameters())

    def settle(self) -> None:
        transport, exchange = self._setting or (None, None)
        if exchange is None or transport is not self._negotiates_over:
            self._close_negotiation()
        if (averager := averager_of(self._optimizer())) is not None:
            averager.connect()

    def _open_negotiation(self) -> Connection:
        """Connect all ranks, unless another optimizer has done so for the same transport."""
        transport = self.transport
        if transport not in _NEGOTIATIONS:
            _NEGOTIATIONS[transport] = _Negotiation(transport)
        known = _NEGOTIATIONS[transport]
        if self._negotiates_over is not transport:
            self._negotiates_over = transport
            known.users += 1
        return Connection(known.requests, known.coordinator, known.keys)

    def _close_negotiation(self) -> None:
        transport = self._negotiates_over
        self._negotiates_over = None
        if transport is None:
            return
        known = _NEGOTIATIONS[transport]
        known.users -= 1
        if not known.users:
            del _NEGOTIATIONS[transport]
            known.coordinator.disconnect(known.requests)
