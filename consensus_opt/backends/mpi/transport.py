"""MPI as a transport, through mpi4py: any MPI-3 library, any communicator.

The transport uses a duplicate of the communicator, so that its messages never mix with the user's,
and calls MPI only from the thread that calls it. MPI has no timeouts, so every operation here is
non-blocking and every wait polls. MPI also leaves the other ranks waiting when one fails, so a
failing rank notifies all others, and under mpirun an uncaught exception aborts the job.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import reduce
from typing import Any, NoReturn

import torch
from torch import Tensor

from consensus_opt.backends.base import BackendTransport, HostStaging
from consensus_opt.backends.failure_detection import LivenessCheck, failure
from consensus_opt.backends.mpi.runtime import EXITS, MPI, check_running, check_thread, is_gpu_aware
from consensus_opt.transports import Pending, all_reduce_bytes
from consensus_opt.transports.point_to_point import Message
from consensus_opt.transports.transport import Then

# The tags of messages.
_DATA = 0
_SUM = 1
_FAILED = 32767  # an unusual one, because it may be used on the user's communicator

_MAX_STATUS_BYTES = 1024
_SPIN_SECONDS = 0.01
_PAUSES = (2e-5, 1e-3)
_ABANDONED: list[object] = []
"""Nobody waits for these, but MPI may still write into their buffers, which must not be freed."""


class MPITransport(BackendTransport):
    """Workers are the ranks of an MPI communicator.

    Creating one is a collective call over the communicator.

    Args:
        comm: Any intra-communicator of mpi4py; ``MPI.COMM_WORLD`` if not given.
        timeout: Seconds to wait for a peer before ``PeerError`` is raised; 600 by default.
        bucket_bytes: Size of a message.
        gpu_aware: Whether gossip may pass GPU memory to MPI; by default the library is queried.
            Otherwise, and in collectives, GPU tensors are staged in pinned host memory.

    Raises:
        TypeError: If ``comm`` is not an intra-communicator.
        ValueError: If this rank is not in it.
        RuntimeError: If MPI is not running, or does not allow calls from this thread.
        PeerError: If the other ranks do not create theirs.
    """

    backend = "MPI"
    _owns = False

    def __init__(
        self,
        comm: MPI.Intracomm | None = None,
        timeout: float | None = None,
        bucket_bytes: int = 8 << 20,
        gpu_aware: bool | None = None,
    ) -> None:
        super().__init__(timeout, bucket_bytes)
        check_running()
        comm = MPI.COMM_WORLD if comm is None else comm
        _check(comm)
        self.gpu_aware = is_gpu_aware() if gpu_aware is None else gpu_aware
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self._pid = os.getpid()
        self._use(comm)
        check_thread()
        self.takes_threads = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        self.job_ranks = comm.group.Translate_ranks()  # to those of COMM_WORLD
        EXITS.timeout = max(EXITS.timeout, self.timeout)
        EXITS.listen()
        EXITS.count(self.job_ranks)
        duplicate, request = self._comm.Idup()
        self.complete([request])
        duplicate.Set_errhandler(MPI.ERRORS_RETURN)
        self._use(duplicate)
        self._owns = True

    def split(self, groups: Sequence[Sequence[int]]) -> MPITransport:
        comm: Any = self._comm.Split(next(i for i, g in enumerate(groups) if self.rank in g))
        transport = MPITransport(comm, self.timeout, self.bucket_bytes, self.gpu_aware)
        comm.Free()
        return transport

    def duplicate(self) -> MPITransport:
        twin = MPITransport(self._comm, self.timeout, self.bucket_bytes, self.gpu_aware)
        twin.beside_nccl = self.beside_nccl
        return twin

    def check_hooks(self, on_gpus: bool) -> None:
        """Check MPI's thread level: on a GPU, autograd runs hooks in a thread of its own."""
        check_thread(needs_another=on_gpus and torch.autograd.is_multithreading_enabled())

    def start_sum(self, flat: Tensor) -> Pending:
        """Avoid the binomial tree of Open MPI's sums in place, or among fewer than four ranks.

        The tree sends up and then down, which takes at least twice as long on a slow link.
        """
        check_thread()
        host = HostStaging([flat], [flat], self._needs_host)
        EXITS.count(self.job_ranks)
        start = self._start_direct_sum if self.size < 4 else self._start_all_reduce
        return Then(start(host[flat]), host.copy_back)

    def _start_direct_sum(self, values: Tensor) -> Pending:
        """Send the values to all peers; each rank adds them in the order of the ranks."""
        peers = [peer for peer in range(self.size) if peer != self.rank]
        stack = ExitStack()
        sends = [(peer, values) for peer in peers]
        receives = [(peer, stack.enter_context(self.scratch(values))) for peer in peers]
        terms = {self.rank: values} | dict(receives)
        self._count(len(peers) * values.nbytes)
        messages = self._start(sends, receives, _SUM)

        def add() -> None:
            *others, last = (terms[m] for m in range(self.size))
            if others:
                torch.add(reduce(Tensor.add_, others), last, out=values)
            stack.close()

        return Then(messages, add)

    def _start_all_reduce(self, values: Tensor) -> Pending:
        stack = ExitStack()
        source = stack.enter_context(self.scratch(values)).copy_(values)
        self._count(all_reduce_bytes(values, self.size))
        request = self._comm.Iallreduce(source.numpy(), values.numpy())
        messages = _Messages(self, [request], buffers=[source, values])
        return Then(messages, stack.close)

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        check_thread()
        # MPI knows no streams, so GPU memory has to be ready.
        for device in {t.device for _, t in (*sends, *receives) if not t.is_cpu}:
            torch.get_device_module(device).current_stream(device).synchronize()
        EXITS.count([self.job_ranks[peer] for peer, _ in (*sends, *receives)])
        return self._start(sends, receives, _DATA)

    def _start(self, sends: Sequence[Message], receives: Sequence[Message], tag: int) -> Pending:
        """Post the sends first, so that a slow link carries both directions at once.

        A large message waits for its receiver's acknowledgement. If a late rank received first,
        its own message would be acknowledged behind all of the peer's data, on the same connection.
        """
        sent = [self._comm.Isend(_buffer(data), peer, tag) for peer, data in sends]
        received = [self._comm.Irecv(_buffer(target), peer, tag) for peer, target in receives]
        return _Messages(self, received + sent, [peer for peer, _ in (*receives, *sends)])

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        check_thread()
        EXITS.count(self.job_ranks)
        return _Messages(self, [self._comm.Ibcast(_buffer(data), source)])

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        check_thread()
        send, receive = ([t.view(torch.uint8).numpy(), MPI.BYTE] for t in (values, out))
        EXITS.count(self.job_ranks)
        self._count((self.size - 1) * values.nbytes)
        return _Messages(self, [self._comm.Iallgather(send, receive)])

    def complete(self, requests: list[MPI.Request], peers: Sequence[int | None] = (None,)) -> None:
        """Wait for requests, or raise a ``PeerError`` that names the unresponsive ranks."""
        try:
            with self.waiting():
                self._poll(requests)
        except (MPI.Exception, TimeoutError) as error:
            late = [p for p, r in zip(peers, requests, strict=True) if not _is_done(r)]
            if not late and isinstance(error, TimeoutError):
                return  # all messages have arrived since the last poll
            _ABANDONED.extend(requests)
            raise failure(self, late[0] if late else None, self._liveness, error) from error

    def _poll(self, requests: list[MPI.Request]) -> None:
        """Wait for requests up to the timeout; MPI makes progress only while it is polled."""
        start = time.monotonic()
        pause = _PAUSES[0]
        while not MPI.Request.Testall(requests):
            waited = time.monotonic() - start
            if waited < _SPIN_SECONDS:
                os.sched_yield()
                continue
            if waited > self.timeout:
                raise TimeoutError(f"MPI did not complete the call in {self.timeout:g} s")
            EXITS.check(self.job_ranks)
            if self._owns and self._liveness.has_report():
                raise TimeoutError("another rank gave up")
            time.sleep(pause)
            pause = min(2 * pause, _PAUSES[1])

    def give_up(self, reason: str) -> NoReturn:
        """Raise, after notifying the ranks that wait for this one."""
        self._liveness.leave(reason)
        super().give_up(reason)

    def _use(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._liveness = _LivenessCheck(comm, self.timeout)

    def _posts_from_host(self, tensor: Tensor) -> bool:
        return not tensor.is_cpu and (self.beside_nccl or not self.gpu_aware)

    def __del__(self) -> None:
        with suppress(Exception):  # the interpreter may be shutting down
            ours = self._owns and os.getpid() == self._pid and not MPI.Is_finalized()
            if ours and not _ABANDONED and (MPI.Is_thread_main() or self.takes_threads):
                self._comm.Free()


@dataclass(eq=False)
class _Messages:
    """Started operations, each with the peer that it waits for; a collective has None.

    mpi4py keeps the buffers of a request alive, except for a reduction. ``buffers`` holds those.
    """

    transport: MPITransport
    requests: list[MPI.Request]
    peers: Sequence[int | None] = (None,)
    buffers: object = None

    def wait(self) -> None:
        self.transport.complete(self.requests, self.peers)

    def __del__(self) -> None:
        if any(self.requests):  # they have failed, or their optimizer was deleted
            _ABANDONED.extend(self.requests)
            _ABANDONED.append(self.buffers)


class _LivenessCheck(LivenessCheck):
    """A liveness check without a store: a rank reports by sending its status to all others."""

    def __init__(self, comm: MPI.Intracomm, timeout: float) -> None:
        super().__init__(None, comm.rank, comm.size, timeout)
        self._comm = comm
        self._texts: dict[int, bytes] = {}

    def has_report(self) -> bool:
        return bool(self._texts) or self._comm.Iprobe(MPI.ANY_SOURCE, _FAILED)

    def _run(self, call: Callable[[], None], seconds: float) -> bool:
        call()  # MPI may not allow calls from another thread
        return True

    def _write(self, status: str) -> None:
        text = status.encode()[:_MAX_STATUS_BYTES]  # MPI sends short messages eagerly
        others = (peer for peer in range(self._size) if peer != self._rank)
        _ABANDONED.extend(self._comm.Isend([text, MPI.BYTE], peer, _FAILED) for peer in others)

    def _read(self, rank: int) -> bytes | None:
        if rank not in self._texts and self._comm.Iprobe(rank, _FAILED, status := MPI.Status()):
            text = bytearray(status.Get_count(MPI.BYTE))
            self._comm.Recv([text, MPI.BYTE], rank, _FAILED)
            self._texts[rank] = bytes(text)
        return self._texts.get(rank)


def _buffer(tensor: Tensor) -> Any:
    return [tensor.numpy() if tensor.is_cpu else tensor, MPI.BYTE]


def _is_done(request: MPI.Request) -> bool:
    try:
        return request.Test()
    except MPI.Exception:
        return False


def _check(comm: Any) -> None:
    if comm == MPI.COMM_NULL:
        raise ValueError(
            f"rank {MPI.COMM_WORLD.Get_rank()} is not in the communicator given (MPI.COMM_NULL); "
            "create the transport only on the communicator's ranks"
        )
    if not isinstance(comm, MPI.Intracomm):
        raise TypeError(
            f"comm must be an intra-communicator of mpi4py, and is {comm!r}; write "
            "MPITransport(MPI.COMM_WORLD), or merge an inter-communicator with comm.Merge()"
        )
