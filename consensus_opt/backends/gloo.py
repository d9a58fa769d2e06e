"""A gloo group of our own, which exists beside torch's default group, or without one."""

from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, cast

from torch import Tensor
from torch.distributed import distributed_c10d

from consensus_opt.backends import process_groups, threads
from consensus_opt.backends.base import BackendTransport, HostStaging
from consensus_opt.backends.connecting import connect_beside
from consensus_opt.backends.stores import CONNECT_SECONDS
from consensus_opt.backends.torch_distributed import Started, TorchTransport, Works
from consensus_opt.transports import Pending
from consensus_opt.transports.pipeline import wait_until_awaited
from consensus_opt.transports.transport import Done, Then

_NO_TIMEOUT = timedelta(days=20)
"""A timeout that no job reaches, and whose milliseconds still fit into 32 bits."""
_SLOW = timedelta(milliseconds=20)
"""After this time in a gather, a rank calls the peers that may be waiting elsewhere."""


class GlooTransport(TorchTransport):
    """Stages tensors of a GPU in host memory; creating one is collective.

    Args:
        store: Hosted by the first rank, and used for nothing else.
        rank: This rank's place in ``job_ranks``.
        host: The address on which this rank listens; None if all ranks are on this node.
    """

    backend = "gloo"
    takes_threads = True
    announces_receives = True
    calls_peers = False
    """Whether a rank whose training waits in a gather writes that gather's number to the store."""

    def __init__(
        self,
        store: Any,
        rank: int,
        job_ranks: list[int],
        timeout: float,
        bucket_bytes: int,
        host: str | None = None,
    ) -> None:
        BackendTransport.__init__(self, timeout, bucket_bytes)
        self.rank = rank
        self.size = len(job_ranks)
        self.job_ranks = job_ranks
        self._place = store, rank, self.size
        self._host = host
        self._duplicates = count()
        self._gathers = 0
        self._calls = distributed_c10d.PrefixStore("calls", store)
        self._call(0)
        self._adopt(process_groups.detached(self._place, timeout, host), store, store_rank=0)

    def duplicate(self) -> GlooTransport:
        store = distributed_c10d.PrefixStore(f"duplicate {next(self._duplicates)}", self._place[0])
        settings = self.rank, self.job_ranks, self.timeout, self.bucket_bytes, self._host
        twin = connect_beside([self], partial(GlooTransport, store, *settings))
        twin.peer_error = self.peer_error
        return twin

    def start_sum(self, flat: Tensor) -> Pending:
        host = HostStaging([flat], [flat], self._needs_host)
        return Then(super().start_sum(host[flat]), host.copy_back)

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        self._gathers += 1
        works = cast(Works, super().start_gather(values, out))
        if not self.calls_peers:
            return works
        return Then(Done(), partial(self._wait_and_call, works, self._gathers))

    def _wait_and_call(self, works: Works, number: int) -> None:
        """Call the peers once training waits: all then answer the optimizers in one order."""
        with self.waiting():
            while not works.ends_within(_SLOW):
                if wait_until_awaited(0):
                    self._call(number)
                    break
        works.wait()

    def start_patient_gather(self, values: Tensor, out: Tensor) -> Pending:
        """Lift the timeout, which gloo counts from the start; a dead rank is still noticed."""
        self._gathers += 1
        self._count((self.size - 1) * values.nbytes)
        options = distributed_c10d.AllToAllOptions()
        options.timeout = _NO_TIMEOUT
        copies = values.expand_as(out).contiguous()
        with self.naming():
            work = self._group.alltoall_base(out, copies, [], [], options)
        return Works(self, [Started(work, self._ledger.collective("gather"))])

    def _call(self, number: int) -> None:
        with suppress(RuntimeError):  # the gather reports a dead rank
            self._calls.set(str(self.rank), str(number))

    def is_called(self) -> bool:
        """Tell whether another rank waits in a gather that this one has not begun."""
        keys = [str(rank) for rank in range(self.size)]
        numbers = threads.start(partial(self._calls.multi_get, keys), "consensus-opt store call")
        with suppress(RuntimeError, TimeoutError):  # the call that waits reports a dead rank
            return any(int(each) > self._gathers for each in numbers.result(CONNECT_SECONDS))
        return False

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        with self.naming():
            return Works(self, [Started(self._group.broadcast(data, source))])

    def _needs_host(self, tensor: Tensor) -> bool:
        return not tensor.is_cpu
