"""torch.distributed as a transport: any process group, gloo on CPU or NCCL on GPU.

The transport creates its own process group over the same ranks, so that its messages never mix
with the user's, and so that it can close the group after a failure. Every waiting rank then fails
at once, and a liveness check through the store finds the ranks that did not answer.
"""

import atexit
import os
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d

from consensus_opt.backends import lifelines, process_groups
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.connecting import connect_beside
from consensus_opt.backends.failure_detection import LivenessCheck, failure
from consensus_opt.backends.ledger import Ledger, Operation, awaiting
from consensus_opt.errors import PeerError, RankMismatchError
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports import Pending, all_reduce_bytes
from consensus_opt.transports.pipeline import is_in_background
from consensus_opt.transports.point_to_point import Message
from consensus_opt.transports.transport import Done

_LIVE: WeakSet[TorchTransport] = WeakSet()


@atexit.register
def _close_all() -> None:
    """Join the backend's threads before Python ends: one that frees a tensor later aborts."""
    for transport in list(_LIVE):
        transport.close_at_exit()


class TorchTransport(BackendTransport):
    """Workers are the ranks of a torch.distributed process group.

    Creating one is a collective call over the ranks of the group.

    Args:
        group: The process group; the default group if not given.
        timeout: Seconds to wait for a peer before ``PeerError`` is raised. By default the
            timeout of ``group`` or of the default group, whichever is longer.
        bucket_bytes: Size of a message.

    Raises:
        ValueError: If this rank is not in the group, or a number is not positive.
        RuntimeError: If torch.distributed is not initialised.

    Note:
        The attribute ``group`` is the process group that was given; messages use a private group
        over the same ranks. ``started`` holds the asynchronous operations that may be in flight.
    """

    _only_gloo = False

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        timeout: float | None = None,
        bucket_bytes: int = 32 << 20,
    ) -> None:
        _check(group)
        lifelines.watch_default_group()
        timeout = process_groups.job_timeout(group) if timeout is None else timeout
        super().__init__(timeout, bucket_bytes)
        self.group = group or dist.group.WORLD
        backend = "cpu:gloo,cuda:gloo" if self._only_gloo else dist.get_backend_config(group)
        self.job_ranks: list[int] = dist.get_process_group_ranks(self.group)
        if "cpu:" not in backend:  # control messages are CPU tensors, which NCCL cannot send
            backend = f"cpu:gloo,{backend}"
        private, store = process_groups.make(self.job_ranks, self.timeout, backend, group)
        self.rank, self.size = dist.get_rank(private), len(self.job_ranks)
        # torch's rendezvous and torchrun both host the store beside rank 0.
        self._adopt(private, store, self.job_ranks.index(0) if 0 in self.job_ranks else None)
        if "nccl" in backend:  # closing may block on other ranks, which free theirs at other times
            self._finalizer.detach()
        self.backend = str(dist.get_backend(group))
        self.waits_on_device = "nccl" in backend
        self.takes_threads = not self.waits_on_device
        self.announces_receives = not self.waits_on_device
        self._connected: set[torch.device] = set()

    def _adopt(self, group: Any, store: Any, store_rank: int | None) -> None:
        """Send over this group, and close it in the end; rank ``store_rank`` hosts the store."""
        self._group = group
        self._pid = os.getpid()
        self._finalizer = weakref.finalize(self, process_groups.release, group, self._pid)
        self._finalizer.atexit = False
        self.started: WeakSet[Works] = WeakSet()
        self._ledger = Ledger(self.job_ranks)
        _LIVE.add(self)
        statuses = distributed_c10d.PrefixStore("liveness", store)
        self._liveness = LivenessCheck(statuses, self.rank, self.size, self.timeout, store_rank)

    def duplicate(self) -> TorchTransport:
        connect = partial(TorchTransport, self.group, self.timeout, self.bucket_bytes)
        return connect_beside([self], connect)

    def start_sum(self, flat: Tensor) -> Pending:
        self._count(all_reduce_bytes(flat, self.size))
        with self.naming():
            work = dist.all_reduce(flat, group=self._group, async_op=True)
        return Works(self, [Started(work, self._ledger.collective(f"sum on {flat.device.type}"))])

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        """Initialise NCCL's communicator first: ranks without neighbours would never join it."""
        if self.waits_on_device and flat.is_cuda and flat.device not in self._connected:
            self._connected.add(flat.device)
            with self.naming():
                dist.all_reduce(flat.new_zeros(1), group=self._group)
        return super().start_exchange(flat, mixing, out)

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        """Use the methods of the group for messages in host memory.

        torch's functions need a default process group, which jobs under Horovod and MPI lack.
        """
        if any(not data.is_cpu for _, data in (*sends, *receives)):
            return self._post_on_device(sends, receives)
        started = Works(self, [])
        works = started.works
        # No local variable may refer to a Work: in a traceback, it would defeat abandon().
        for peer, target in receives:
            message = self._ledger.message(peer, self.rank)
            with self.naming(peer):
                works.append(Started(self._group.recv([target], peer, 0), message, peer))
        for peer, data in sends:
            message = self._ledger.message(self.rank, peer)
            with self.naming(peer):
                works.append(Started(self._group.send([data], peer, 0), message, peer))
        return started

    def _post_on_device(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        with self.naming():
            batch = [
                dist.P2POp(call, tensor, self.job_ranks[peer], self._group)
                for call, messages in ((dist.irecv, receives), (dist.isend, sends))
                for peer, tensor in messages
            ]
            works = dist.batch_isend_irecv(batch)
            return Works(self, [Started(work) for work in works])

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending:
        """Start an all-to-all, which is a single collective call with NCCL.

        gloo runs only two collectives at once, so it sends point-to-point messages instead.
        """
        if not sends[0].is_cuda or self._needs_host(sends[0]):
            return super().start_all_to_all(sends, receives)
        nothing = sends[0][:0]  # what a rank sends to itself
        inputs = list(sends)
        inputs[self.rank] = nothing
        self._count(sum(each.nbytes for each in inputs))
        outputs = list(receives)
        outputs[self.rank] = nothing
        with self.naming():
            work = dist.all_to_all(outputs, inputs, group=self._group, async_op=True)
        return Works(self, [Started(work)])

    def _needs_host(self, tensor: Tensor) -> bool:
        """Only the training thread calls NCCL; the messages of another thread go over gloo."""
        return tensor.is_cuda and (not self.waits_on_device or is_in_background())

    def all_gather(self, flat: Tensor) -> None:
        """With NCCL and equal chunks, make one call, in place."""
        if not flat.is_cuda or self._needs_host(flat) or flat.numel() % self.size:
            super().all_gather(flat)
            return
        data = flat.view(torch.uint8)
        with self.naming():
            dist.all_gather_single(data, data.chunk(self.size)[self.rank], group=self._group)

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        with self.naming():
            dist.broadcast(data, self.job_ranks[source], group=self._group)
        return Done()

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        """Send to all ranks directly: gloo's all-gather is a ring, with a latency for each hop."""
        self._count((self.size - 1) * values.nbytes)
        copies = values.expand_as(out).contiguous()
        with self.naming():
            work = dist.all_to_all_single(out, copies, group=self._group, async_op=True)
        return Works(self, [Started(work, self._ledger.collective("gather"))])

    @contextmanager
    def naming(self, peer: int | None = None) -> Iterator[None]:
        """Turn the backend's error into a ``PeerError`` that names the unresponsive ranks."""
        if self._group is not None and not process_groups.is_open(self._group):
            raise RuntimeError(
                "torch.distributed was shut down: destroy_process_group() was called after this "
                "transport was made; finish training before it, or make a new optimizer after the "
                "next init_process_group()"
            )
        try:
            if self._group is None:
                raise RuntimeError("the group was closed after an earlier failure")
            yield
        except RuntimeError as error:
            if isinstance(error, (PeerError, RankMismatchError)):
                raise
            self.abandon()
            raise failure(self, peer, self._liveness, error) from error

    def give_up(self, reason: str) -> NoReturn:
        """Raise, after closing the group: ranks that wait for this one fail at once."""
        self._liveness.leave(reason)
        self.abandon()
        super().give_up(reason)

    def close_at_exit(self) -> None:
        """Close the group, if this process created it and closing cannot block on other ranks."""
        idle = not any(work.works for work in self.started)
        if idle and self._finalizer.alive and os.getpid() == self._pid:
            self.abandon()

    def drop_messages(self) -> None:
        """Close the group without waiting for operations whose results nobody needs."""
        if os.getpid() != self._pid or self._group is None:
            return
        if not all(each.is_complete() for each in self.started):
            process_groups.disconnect(self._group)
        self.abandon()

    def abandon(self) -> None:
        """Close the transport's own group, so that ranks that wait for this one stop waiting."""
        for work in self.started:
            work.works.clear()  # each one keeps the group's connections open
        self._finalizer.detach()
        group, self._group = self._group, None  # the last reference keeps connections open
        if group is not None:
            with suppress(Exception):
                process_groups.abort(group)


class HostTransport(TorchTransport):
    """Reaches all ranks over gloo, so that it never waits for the job's own calls of NCCL."""

    _only_gloo = True


class Started(NamedTuple):
    """A ``Work`` handle, its entry in the ledger, and the one peer that it waits for."""

    work: Any
    operation: Operation | None = None
    peer: int | None = None


class Works:
    """Asynchronous operations, which are awaited in their order."""

    def __init__(self, transport: TorchTransport, works: Sequence[Started]) -> None:
        self._transport, self.works = transport, deque(works)
        transport.started.add(self)

    def wait(self) -> None:
        with self._transport.naming():
            pass  # raises if the group has been closed
        while self.works:
            operation, peer = self.works[0].operation, self.works[0].peer
            with self._transport.naming(peer), self._transport.waiting(), awaiting(operation):
                self.works[0].work.wait()  # a local reference would defeat abandon()
            self.works.popleft()

    def ends_within(self, time: timedelta) -> bool:
        """Wait so long for a collective, which goes on running if that is too short."""
        for each in list(self.works):
            with suppress(RuntimeError):
                each.work.wait(time)
        return self.is_complete()

    def is_complete(self) -> bool:
        """Tell whether :meth:`wait` would return or raise at once."""
        return all(each.work.is_completed() for each in list(self.works))


def _check(group: dist.ProcessGroup | None) -> None:
    if not dist.is_initialized():
        raise RuntimeError(
            "TorchTransport needs torch.distributed, which is not initialised; call "
            "torch.distributed.init_process_group('gloo') (or 'nccl') first"
        )
    if dist.get_rank(group) < 0:
        raise ValueError(
            f"rank {dist.get_rank()} is not in the process group given; create the transport only "
            "on the group's ranks, or pass the group that this rank belongs to"
        )
