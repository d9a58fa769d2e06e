"""The default transport of a Horovod job: our own gloo groups, connected through Horovod.

Each operation of Horovod waits for a negotiation cycle, which crosses the network several times. It
also advances the counter by which Horovod matches the script's unnamed collectives. Operations of
our own groups do neither.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import cache
from typing import Any
from warnings import warn

from consensus_opt.advice import advice
from consensus_opt.backends import lifelines
from consensus_opt.backends.gloo import GlooTransport
from consensus_opt.backends.horovod.join import join
from consensus_opt.backends.horovod.transport import (
    ATTACHED,
    SHUT_DOWN,
    HorovodPeerError,
    HorovodTransport,
    hvd,
    initialization,
    is_running,
)
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.replicas import group_into_workers
from consensus_opt.backends.stores import CONNECT_SECONDS, Meeting, meet, try_gloo
from consensus_opt.transports import Transport

TRANSPORTS = (None, "gloo", "horovod")

hvd.join = join  # for scripts that import only an optimizer from this package


def connect(
    process_set: Any = None,
    timeout: float | None = None,
    replica_size: ReplicaSize = None,
    name: str | None = None,
) -> Transport:
    """Return the transport between the workers of a process set; collective over it.

    ``name`` is one of ``TRANSPORTS``. By default, groups of more than two ranks send through
    Horovod if it runs over MPI. MPI sums in another order than gloo, so with gloo the last bits of
    a mean would change.
    """
    job = _Job(process_set, timeout)
    if job.size == hvd.size():
        lifelines.watch(job, hvd.mpi_enabled())
    if name == "horovod":
        job.largest_group = 0
    elif name is None and hvd.mpi_enabled():
        job.largest_group = 2
    found = group_into_workers(job, replica_size, hvd.local_rank())
    return job.split([range(job.size)]) if found is job else found


class _Job(HorovodTransport):
    """Carries only the messages with which the ranks set up their groups."""

    largest_group = 2**31
    """Larger groups send through Horovod."""

    def _connect_liveness_check(self) -> None:
        """Connect none: each group that this transport creates has its own liveness check."""

    def split(self, groups: Sequence[Sequence[int]]) -> Any:
        """Return this rank's gloo group; if any group cannot connect, all ranks use Horovod."""
        ranks = sorted(next(group for group in groups if self.rank in group))
        if self.size > 1 and len(ranks) <= self.largest_group:
            meeting = meet(self, ranks)
            store, host, _, problem = meeting
            if not (problem := problem or try_gloo(self, ranks, store, host, CONNECT_SECONDS)):
                job_ranks = [self.job_ranks[rank] for rank in ranks]
                return BesideHorovod(meeting, ranks.index(self.rank), job_ranks, self.timeout)
            self.largest_group = 0
            if self.rank == 0:
                _warn_of_fallback(problem)
        if len(groups) == 1:
            return HorovodTransport(self.process_set, self.timeout)
        return super().split(groups)


@cache  # a job makes several transports
def _warn_of_fallback(problem: str) -> None:
    warn(
        f"rounds go through Horovod, and wait for its cycles, because {problem}. Start with "
        "horovodrun --network-interface NAME, and open the TCP ports between the nodes"
        + advice('; or pass transport="horovod" to hvd.DistributedOptimizer'),
        stacklevel=2,
    )


class BesideHorovod(GlooTransport):
    """A gloo group among ranks of a Horovod job; creating one is collective.

    A rank in ``hvd.join()`` has to learn that the others wait for it. So every call of the
    optimizer begins with a gather, in which the ranks send their peers a signal that
    ``is_called()`` detects.
    """

    backend = "gloo beside Horovod"
    peer_error = HorovodPeerError
    local_headers = False  # a rank in hvd.join() answers only gathers
    calls_peers = True

    def __init__(self, meeting: Meeting, rank: int, job_ranks: list[int], timeout: float) -> None:
        super().__init__(meeting.store, rank, job_ranks, timeout, 8 << 20, meeting.host)
        self.port = meeting.port
        self.initialization = initialization()

    def attach(self, optimizer: object) -> None:
        ATTACHED[optimizer] = None

    def naming(self, peer: int | None = None) -> AbstractContextManager[None]:  # type: ignore[override]
        if self._group is None and not is_running(self.initialization):
            raise RuntimeError(SHUT_DOWN)  # after a PeerError, hvd.elastic would reset for ever
        return super().naming(peer)
