"""Process groups over the members of one roster: gloo, and beside it NCCL for tensors on a GPU.

They are made without torch's default group, which spans one node. The host waits for each
operation, so that a later vote proves its completion, and any thread can interrupt that
wait. The code for NCCL has not run on a GPU yet; ``make gpu`` checks it.
"""

import hmac
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends import process_groups, traffic
from consensus_opt.backends.base import BackendTransport, HostStaging
from consensus_opt.elastic import secret, store
from consensus_opt.elastic.key_values import Store
from consensus_opt.elastic.waiter import Interrupted, Waiter
from consensus_opt.transports.point_to_point import Message
from consensus_opt.transports.transport import Done, Pending, Then, all_reduce_bytes

_DIST: Any = dist
_CONNECTING = 60.0
"""Seconds in which members that are all alive have to reach each other."""
_SOON = timedelta(seconds=0.1)
"""Most operations end within this time, and then need no hand-off to the waiter's thread."""
_CLOSING = 0.5
"""Seconds after which an operation of a closed group has ended, or waits for a lost message."""


class MemberTransport(BackendTransport):
    """A transport whose failures raise ``Interrupted``; it is unusable after the first one."""

    takes_threads = True
    local_headers = False  # each round has a vote of all anyway, and all must know who differs
    backend = "elastic"

    def __init__(self, rank: int, size: int, timeout: float) -> None:
        super().__init__(timeout, self.bucket_bytes)
        self.rank, self.size, self._waiter = rank, size, Waiter()
        # No other variable holds these: whoever frees a group waits for its operations.
        self._groups: dict[str, Any] = {}
        self._works: dict[object, list[Any]] = {}
        self._store: Store | None = None
        self._using, self._closing = threading.Lock(), threading.Lock()
        self._is_disconnected = threading.Event()
        self._closer = threading.Thread(target=self._close, name="consensus-opt close", daemon=True)

    @property
    def failure(self) -> str:
        """Why the transport was closed; empty while it is open."""
        return self._waiter.reason

    def connect(self, address: store.Address, prefix: str, device: torch.device) -> None:
        """Make the groups, whose rendezvous uses this prefix in the store; collective."""
        if self.size > 1:
            connect = partial(self._connect, address, prefix, device)
            self._waiter.run(connect, min(self.timeout, _CONNECTING))

    def _connect(self, address: store.Address, prefix: str, device: torch.device) -> None:
        self._store = Store(address.host, address.port, min(self.timeout, _CONNECTING))
        place = _DIST.PrefixStore(prefix, self._store), self.rank, self.size
        self._groups["cpu"] = process_groups.gloo(place, self.timeout, self._store.host)
        if not self.failure:
            self._authenticate(prefix)
        if device.type == "cuda" and not self.failure:
            torch.cuda.set_device(device)
            self._groups["cuda"], self._groups["nccl"] = _nccl(place, 2 * self.timeout, device)
            _wait(self._groups["cuda"].allreduce([torch.zeros(1, device=device)]), on_gpu=True)

    def _authenticate(self, prefix: str) -> None:
        """Let each pair of ranks prove the secret, because gloo accepts whoever connects first.

        A proof is valid for one sender and one receiver, and the prefix is new in each roster.
        NCCL needs none: its ranks present a random number that they get through the store.
        """
        key, peers = secret.key(f"group {prefix}"), range(self.size)

        def proof(sender: int, receiver: int) -> bytes:
            return hmac.digest(key, f"{sender} to {receiver}".encode(), "sha256")

        own = bytearray(b"".join(proof(self.rank, peer) for peer in peers))
        sent = torch.frombuffer(own, dtype=torch.uint8)
        received = torch.zeros_like(sent)
        self._groups["cpu"].alltoall_base(received, sent, [], []).wait()
        expected = b"".join(proof(peer, self.rank) for peer in peers)
        if not hmac.compare_digest(received.numpy().tobytes(), expected):
            raise secret.SecretError("a process without the job's secret has connected as a member")

    def _count(self, size: int) -> None:
        traffic.count((), size)  # members have no ranks in torch's job, which spans one node

    def _needs_host(self, tensor: Tensor) -> bool:
        return self.size > 1 and not tensor.is_cpu and tensor.device.type not in self._groups

    def start_sum(self, flat: Tensor) -> Pending:
        self._count(all_reduce_bytes(flat, self.size))
        host = HostStaging([flat], [flat], self._needs_host)
        started = self._start(host[flat], lambda group: [group.allreduce([host[flat]])])
        return Then(started, host.copy_back)

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        if not sends and not receives:
            return Done()
        _, like = (sends or receives)[0]

        def start(group: Any) -> list[Any]:
            if like.is_cuda:  # one after the other, NCCL's messages would wait for each other
                group._start_coalescing(like.device)
            works = [group.recv([data], peer, 0) for peer, data in receives]
            works += [group.send([data], peer, 0) for peer, data in sends]
            return [group._end_coalescing(like.device)] if like.is_cuda else works

        return self._start(like, start, is_collective=False)

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        return self._start(data, lambda group: [group.broadcast(data, source)])

    def gather(self, values: Tensor) -> Tensor:
        own = values.detach().cpu().contiguous()
        with torch.inference_mode(False):  # gloo's thread writes to it
            rows = own.new_empty(self.size, *own.shape)
        self.start_gather(own, rows).wait()
        return rows

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        out[self.rank] = values  # a single member has no group
        # An all-to-all takes one hop; gloo's all-gather would take one for each rank.
        self._count((self.size - 1) * values.nbytes)
        copies = values.expand_as(out).contiguous()
        return self._start(values, lambda group: [group.alltoall_base(out, copies, [], [])])

    def _start(
        self, like: Tensor, start: Callable[[Any], list[Any]], is_collective: bool = True
    ) -> Pending:
        key = object()
        with self._using:
            try:
                if self.size > 1 and not self.failure:
                    self._works[key] = start(self._groups[like.device.type])
            except RuntimeError as error:
                self._waiter.close(str(error).splitlines()[0])
        if self.failure:
            raise Interrupted(self.failure)
        finish = partial(self._finish, key, like.is_cuda, is_collective)
        return Then(Done(), finish) if self.size > 1 else Done()

    def _finish(self, key: object, on_gpu: bool, is_collective: bool) -> None:
        def wait() -> None:
            for work in self._works[key]:
                _wait(work, on_gpu)
            del self._works[key]

        with self.waiting():
            if is_collective and not on_gpu:  # only these survive a wait that times out
                with suppress(RuntimeError, KeyError):
                    self._works[key][0].wait(_SOON)
                    del self._works[key]
                    return
            self._waiter.run(wait, self.timeout)

    def abandon(self) -> None:
        """Interrupt this rank's wait and close its connections; from any thread, at once."""
        self._waiter.close("a member or the store does not answer")
        with self._closing:
            if self._closer.ident is None:
                self._closer.start()

    def close(self) -> None:
        """Abandon the transport, and wait until it writes to no tensor any more."""
        self.abandon()
        self._is_disconnected.wait(self.timeout)  # however busy the host is
        self._closer.join(self.timeout if "cuda" in self._groups else _CLOSING)
        self._scratch.clear()

    def _close(self) -> None:
        try:
            with suppress(KeyError, RuntimeError):
                self._groups["nccl"].abort()
            if self._store is not None:
                self._store.close()
            with self._using:
                if "cpu" in self._groups:
                    process_groups.disconnect(self._groups["cpu"])
        finally:
            self._is_disconnected.set()
        self._waiter.thread.join()
        self._groups.clear()
        self._works.clear()
        self._store = None


def _wait(work: Any, on_gpu: bool) -> None:
    while on_gpu and not work.is_completed():  # NCCL's wait() holds up a stream, and not the host
        time.sleep(1e-4)
    work.wait()


def _nccl(place: process_groups.Place, timeout: float, device: torch.device) -> tuple[Any, Any]:
    """Make a group and its backend, which connects without blocking, and kills no process."""
    group = _DIST.ProcessGroup(*place)
    handling = "TORCH_NCCL_ASYNC_ERROR_HANDLING"  # a group reads it when it is made
    usual, os.environ[handling] = os.environ.get(handling), "0"
    try:
        backend = process_groups.nccl(group, place, timeout, device, blocking=0)
    finally:
        del os.environ[handling]
        os.environ.update({} if usual is None else {handling: usual})
    group._set_default_backend(_DIST.ProcessGroup.BackendType.NCCL)
    return group, backend
