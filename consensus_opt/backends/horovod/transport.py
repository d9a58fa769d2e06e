"""Horovod's collectives as a transport.

Horovod has no point-to-point messages, so gossip is an alltoall whose splits are zero except for
the neighbours. Horovod matches operations by name, and negotiates for several round trips unless it
has cached that name with the same shape. So names and shapes are reused. It has no timeout, so
every wait polls.

An alltoall of GPU tensors synchronises the default stream to allocate its output, and a Horovod
without NCCL copies results on that stream. Either would end the overlap with the computation, so in
both cases the tensors go through host memory.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, cycle
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor
from torch.utils.dlpack import to_dlpack  # type: ignore[attr-defined]

from consensus_opt.backends.base import BackendTransport, HostStaging
from consensus_opt.backends.failure_detection import LivenessCheck, failure
from consensus_opt.backends.gradients.coordinator import unguarded
from consensus_opt.backends.horovod.guards import BACKEND
from consensus_opt.backends.stores import meet
from consensus_opt.errors import PeerError
from consensus_opt.patching import require
from consensus_opt.transports import Pending, all_reduce_bytes, plain_values
from consensus_opt.transports.pipeline import is_in_background, wait_until_awaited
from consensus_opt.transports.point_to_point import Message
from consensus_opt.transports.transport import Then

try:
    import horovod.torch as hvd
    from horovod.torch import mpi_ops
except ImportError as error:
    raise ImportError(
        "consensus_opt.integrations.horovod needs Horovod built for this torch, and it does not "
        "load; after torch is installed, write HOROVOD_WITH_PYTORCH=1 pip install "
        "--no-build-isolation horovod==0.28.1 (with CXX=tools/cxx20 of our repository, as torch "
        "needs C++20; `make engines` there does all of it)"
    ) from error

__all__ = ["HorovodPeerError", "HorovodTransport", "hvd", "initialization"]

_LONGEST_PAUSE = 1e-3
_PRIVATE_NAMES = "_handle_map mpi_lib.horovod_torch_join _basics._get_process_set_ids_and_ranks"
_TIMEOUTS = (
    "HOROVOD_GLOO_TIMEOUT_SECONDS",
    "HOROVOD_STALL_CHECK_TIME_SECONDS",
    "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS",
)
SHUT_DOWN = "Horovod was shut down; finish training before hvd.shutdown(), or make a new optimizer"
ATTACHED: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
"""The optimizers whose rounds a rank in ``hvd.join()`` answers, in the order of their creation."""
_THREAD = threading.local()
"""The ``initialization`` of this thread's operations; a background round keeps its first one."""


class HorovodPeerError(PeerError, hvd.HorovodInternalError):  # type: ignore[misc]
    """A peer is dead or late; ``hvd.elastic.run`` catches this error, restores and resets."""


class HorovodTransport(BackendTransport):
    """Workers are the ranks of a Horovod process set.

    Creating one is a collective call over the ranks of the set.

    Args:
        process_set: The process set; all ranks if not given. ``rank`` and ``size`` count within it.
        timeout: Seconds to wait for a peer before ``PeerError`` is raised. By default 600, or
            Horovod's gloo timeout or stall times if the job has set longer ones.
        bucket_bytes: Size of a message; reduced so that an alltoall stays below 2 GiB.

    Raises:
        ValueError: If this rank is not in the set.
        RuntimeError: If Horovod is not initialised.
        PeerError: If the other ranks do not create theirs.

    Note:
        Rank 0 hosts a TCPStore for the liveness check after a failure. If a rank cannot reach that
        store, errors report a missing peer without naming it.
    """

    backend = BACKEND
    peer_error = HorovodPeerError
    local_headers = False
    takes_threads = True
    port = 0
    """The port of the TCPStore. It is the same on all ranks, and identifies the transport."""
    device = torch.device("cpu")
    """The model's device: a rank in ``hvd.join(device)`` can answer all-reduces only there."""

    def __init__(
        self, process_set: Any = None, timeout: float | None = None, bucket_bytes: int = 8 << 20
    ) -> None:
        super().__init__(timeout, bucket_bytes)
        require("horovod", mpi_ops, _PRIVATE_NAMES)
        if timeout is None:
            self.timeout = max(self.timeout, *(float(os.getenv(name) or 0) for name in _TIMEOUTS))
        self.process_set = hvd.global_process_set if process_set is None else process_set
        _check(self.process_set)
        self.rank = self.process_set.rank()
        self.size = self.process_set.size()
        self.job_ranks = self.process_set.ranks
        self.bucket_bytes = min(self.bucket_bytes, (2**31 - 1) // self.size)
        self.initialization = initialization()
        self._prefix = "consensus_opt"
        self._names: dict[str, object] = {}  # of running operations, with their initialization
        self._posts = cycle(range(self.window))
        self._alltoalls: WeakValueDictionary[str, _Operation] = WeakValueDictionary()
        self._wire_bytes = 1
        self._duplicates = count()
        if self.size > 1:
            self._liveness = self._connect_liveness_check()

    def split(self, groups: Sequence[Sequence[int]]) -> HorovodTransport:
        sets = [_process_set(sorted(ranks)) for ranks in groups]
        return HorovodTransport(next(each for each in sets if each.included()), self.timeout)

    def duplicate(self) -> HorovodTransport:
        twin = HorovodTransport(self.process_set, self.timeout, self.bucket_bytes)
        twin.beside_nccl = self.beside_nccl
        if not twin.port:  # there is no store, whose port would set its names apart
            twin._prefix = f"{self._prefix} duplicate {next(self._duplicates)}"
        return twin

    def attach(self, optimizer: Any) -> None:
        ATTACHED[optimizer] = None
        self.device = next((p.device for p in optimizer.workers.engine.parameters()), self.device)

    def start_sum(self, flat: Tensor) -> Pending:
        self._count(all_reduce_bytes(flat, self.size))
        host = HostStaging([flat], [flat], self._needs_host)
        started = self._start("sum", hvd.allreduce_async_, host[flat], op=hvd.Sum)
        return Then(started, host.copy_back)

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        """Start one alltoall; ranks without neighbours take part with an empty tensor."""
        splits = torch.zeros(self.size, dtype=torch.int32, device="cpu")
        for peer, data in sends:
            splits[peer] = data.numel()
        # A rank may wait for an operation earlier than others do, so names rotate.
        kind = f"alltoall {next(self._posts)}"
        if (earlier := self._alltoalls.get(kind)) is not None:
            earlier.wait()
        wire = self._wire([data for _, data in sends])
        started = self._alltoalls[kind] = self._start(kind, hvd.alltoall_async, wire, splits)

        def distribute() -> None:
            sizes = [target.numel() for _, target in receives]
            parts = torch.split(started.result[0], sizes)
            for (_, target), part in zip(receives, parts, strict=True):
                target.copy_(part)

        return Then(started, distribute)

    def _wire(self, parts: list[Tensor]) -> Tensor:
        """Concatenate messages into a padded tensor, whose length rarely changes.

        A steady length keeps Horovod's cache valid. The padding is not sent.
        """
        size = sum(map(len, parts))
        self._wire_bytes = max(self._wire_bytes, 1 << (size - 1).bit_length())
        if len(parts) == 1 and size == self._wire_bytes:
            return parts[0]
        wire = torch.empty(self._wire_bytes, dtype=torch.uint8, device="cpu")
        if parts:
            torch.cat(parts, out=wire[:size])
        return wire

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        return self._start("broadcast", hvd.broadcast_async_, data, self.job_ranks[source])

    def _needs_host(self, tensor: Tensor) -> bool:
        return not tensor.is_cpu and (self.beside_nccl or not hvd.nccl_built())

    def _posts_from_host(self, tensor: Tensor) -> bool:
        return not tensor.is_cpu

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        if self.process_set.process_set_id == 0:  # hvd.join() concerns only the global set
            self._wake_joined_ranks()
        self._count((self.size - 1) * values.nbytes)
        kind = f"gather {values.numel()}"
        started = self._start(kind, hvd.allgather_async, values.view(torch.uint8).view(-1))

        def store() -> None:
            out.copy_(started.result.view(out.dtype).view_as(out))

        return Then(started, store)

    def _wake_joined_ranks(self) -> None:
        """Count the active ranks, and wake those that wait in ``hvd.join()``.

        While a rank waits there, Horovod 0.28 overruns its buffers in every operation except an
        all-reduce with a cached name.
        """
        device = self.device if hvd.nccl_built() else "cpu"
        while True:
            present = torch.ones(1, dtype=torch.float32, device=device)
            self._start("count", hvd.allreduce_async_, present, op=hvd.Sum).wait()
            if present.item() == self.size:
                return
            # Joining beside a collective call of the script would count this rank twice.
            if hvd.join is mpi_ops.join or not wait_until_awaited(self.timeout):
                raise HorovodPeerError(
                    "a rank waits in Horovod's own join(), and answers no round; write 'with "
                    "optimizer.join():' around the loop"
                )
            meet_in_join(self.port)

    def _start(
        self, kind: str, call: Callable[..., int], tensor: Tensor, *arguments: Any, **options: Any
    ) -> _Operation:
        names = (f"{self._prefix} {kind} {number}" for number in count())
        name = next(name for name in names if name not in self._names)
        if not (is_in_background() and hasattr(_THREAD, "initialization")):
            _THREAD.initialization = initialization()
        if not is_running(_THREAD.initialization):
            raise RuntimeError(SHUT_DOWN)
        with self.naming(), unguarded():
            handle = call(tensor, *arguments, name=name, process_set=self.process_set, **options)
        _hold_tensors(handle, name)
        self._names[name] = _THREAD.initialization
        return _Operation(partial(self._finish, handle, name))

    def _finish(self, handle: int, name: str) -> Any:
        """Wait for an operation, up to the timeout, and return what Horovod returns."""
        deadline = time.monotonic() + self.timeout
        pause = 1e-5
        with self.naming(), self.waiting():
            while not _poll(handle, self._names[name]):
                if time.monotonic() > deadline:
                    raise TimeoutError(f"'{name}' is not complete after {self.timeout:g} s")
                time.sleep(pause)
                pause = min(2 * pause, _LONGEST_PAUSE)
            del self._names[name]
            result = hvd.synchronize(handle)
        mpi_ops._handle_map.pop(name, None)  # see _hold_tensors
        return result

    @contextmanager
    def naming(self) -> Iterator[None]:
        """Turn Horovod's error into a ``PeerError`` that names the unresponsive ranks."""
        try:
            yield
        except (hvd.HorovodInternalError, TimeoutError) as error:
            raise failure(self, None, self._liveness, error) from error

    def _connect_liveness_check(self) -> LivenessCheck | None:
        """Connect to a TCPStore in rank 0's process, which keeps working when Horovod fails."""
        store, _, self.port, problem = meet(self, range(self.size))
        self._prefix = f"consensus_opt {self.port}"
        if problem:
            return None
        return LivenessCheck(store, self.rank, self.size, self.timeout, store_rank=0)


class _Operation:
    """One started operation of Horovod; ``result`` is set by the first ``wait()``."""

    result: Any = None

    def __init__(self, finish: Callable[[], Any]) -> None:
        self._finish = finish
        self._lock = threading.Lock()

    def wait(self) -> None:
        with self._lock:  # the thread that needs its name may wait beside the one that receives
            if self.result is None:
                self.result = self._finish()


def meet_in_join(
    port: int = -1, device: int = -1, meanwhile: Callable[[], None] | None = None
) -> tuple[int, int]:
    """Join; return the last rank, and the port of a transport that some rank still needs, or -1.

    Until all ranks have joined, it calls ``meanwhile`` again and again.
    """
    last = torch.tensor(-1, dtype=torch.int32, device="cpu")
    try:
        handle = mpi_ops.mpi_lib.horovod_torch_join(last, device)  # hvd.join() has no async form
    except RuntimeError as error:
        raise hvd.HorovodInternalError(error) from error
    mpi_ops._handle_map[handle] = None, last
    while meanwhile is not None and not hvd.poll(handle):
        meanwhile()
    hvd.synchronize(handle)
    with unguarded():
        ports = hvd.allgather(torch.tensor([port], device="cpu"), name="consensus_opt join")
    return int(last), int(ports.max())


def allgather_values(value: Any, name: str) -> list[Any]:
    """Return the plain value of each rank; collective over the whole job."""

    def gather(own: Tensor) -> Any:
        return hvd.allgather(own[None], name=f"consensus_opt {name} {own.dtype}")

    with unguarded():
        return plain_values.all_gather(gather, value)


def initialization() -> object:
    """Return an object that every call of ``hvd.init()`` replaces."""
    return mpi_ops._handle_map


def _hold_tensors(handle: int, name: str) -> None:
    """Keep a C++ reference to an operation's tensors, until it succeeds or ``hvd.init()``.

    torch takes the GIL to drop the last reference to a tensor. At its shutdown, Horovod would drop
    it while holding a lock. A thread that starts an operation waits for that lock while holding the
    GIL, so the two would deadlock.
    """
    *inputs, output = mpi_ops._handle_map[handle]
    outputs = output if isinstance(output, tuple) else [output]
    mpi_ops._handle_map[name] = [to_dlpack(each) for each in (*inputs, *outputs)]


def is_running(began_in: object) -> bool:
    """Tell whether Horovod still runs in this :func:`initialization`."""
    return began_in is initialization() and hvd.is_initialized()


def _poll(handle: int, began_in: object) -> bool:
    """Tell whether an operation is complete; raise if Horovod has been shut down since.

    After a new ``hvd.init()``, the same handle would stand for another operation.
    """
    with suppress(ValueError):  # hvd.shutdown() begins by clearing all handles
        if is_running(began_in):
            return bool(hvd.poll(handle))
    raise RuntimeError(SHUT_DOWN)


def _process_set(ranks: list[int]) -> Any:
    """Return the process set of these ranks, which all ranks add unless it exists; collective."""
    found = hvd.ProcessSet(ranks)
    known = mpi_ops._basics._get_process_set_ids_and_ranks()
    found.process_set_id = next((number for number in known if known[number] == ranks), None)
    try:
        return hvd.add_process_set(found) if found.process_set_id is None else found
    except ValueError as error:
        raise ValueError(
            f"replica_size needs a process set of the ranks {ranks}; write "
            f'hvd.init(process_sets="dynamic") on all ranks. Horovod said: {error}'
        ) from error


def _check(process_set: Any) -> None:
    if not hvd.is_initialized():
        raise RuntimeError(
            "HorovodTransport needs Horovod, which is not initialised; call hvd.init() first"
        )
    if process_set.process_set_id is None:
        raise ValueError(
            f"Horovod does not know {process_set}; write hvd.init(process_sets=[process_set]) or "
            "hvd.add_process_set(process_set) first, on all ranks"
        )
    if not process_set.included():
        raise ValueError(
            f"rank {hvd.rank()} is not in the process set given, which has ranks "
            f"{process_set.ranks}; create the transport only on these, or pass a set with this rank"
        )
