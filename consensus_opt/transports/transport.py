"""The interface between the algorithm and the network (contract C1).

Everything above this file is written once, for a *batch of workers* (contract C2). A real rank is
a batch of one: its flat tensors have shape ``(P,)``. ``StackedTransport`` holds ``n`` workers as
the rows of ``(n, P)`` tensors, and runs the very code that runs on a cluster.

A backend implements four operations: mean, exchange, broadcast, gather. Backends with
point-to-point messages inherit the exchange from ``point_to_point.PointToPoint``.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, NamedTuple, NoReturn, Protocol

import torch
from torch import Tensor

from consensus_opt.errors import RankMismatchError
from consensus_opt.topology.mixing_matrix import MixingMatrix


class Pending(Protocol):
    """An operation that was started."""

    def wait(self) -> None:
        """Block until the result is in place; raise ``PeerError`` when it cannot come."""


class Done:
    """A pending operation that has nothing left to do."""

    def wait(self) -> None:
        """Return at once."""


class Then:
    """A pending operation, and a callback for when it is complete."""

    def __init__(self, pending: Pending, finish: Callable[[], None]) -> None:
        self._pending, self._finish = pending, finish

    def wait(self) -> None:
        self._pending.wait()
        self._finish()


class _Running:
    """An operation that outlasts its round; only the first ``wait`` waits."""

    def __init__(self, pending: Pending, running: list[_Running]) -> None:
        self._pending, self._running = pending, running
        running.append(self)

    def wait(self) -> None:
        if self in self._running:
            self._running.remove(self)
            self._pending.wait()


class Transport(ABC):
    """How the workers reach each other.

    Attributes:
        rank: Number of this worker, ``0 <= rank < size``.
        batch: Leading shape of every tensor: ``()`` for a real rank, ``(n,)`` for stacked workers.
        bytes_sent: Payload bytes that the workers of this process have sent. An all-reduce counts
            as a ring all-reduce, ``2 (n - 1) / n`` times the tensor; headers and scalars do not
            count.
        wait_seconds: Time that this process has spent waiting for others.
        takes_threads: Whether another thread may wait for a started operation.
        starts_in_thread: Whether that thread may also start a round's first operations, because
            they cannot be confused with the script's own.
        waits_on_device: Whether ``wait()`` blocks only the current CUDA stream, as with NCCL.
        bucket_bytes: Size of a communication bucket: the largest message, in bytes.
        drain: Waits for the buckets in flight, of whichever optimizer; None if there are none.
        backend: The backend's name for the log; by default the class name is shown.
        agreed: The layout of the last streamed round; only ``rounds/`` uses it.
    """

    rank: int
    size: int
    batch: tuple[int, ...] = ()
    takes_threads: bool = False
    starts_in_thread: bool = False
    waits_on_device: bool = False
    bucket_bytes: int = 32 << 20
    window: int = 4
    drain: Callable[[], None] | None = None
    agreed: Any = None
    backend: str = ""

    def __init__(self) -> None:
        self.bytes_sent = 0
        self.wait_seconds = 0.0
        self._scratch: list[Tensor] = []
        self._running: list[_Running] = []
        self._captured: list[object] = []

    @property
    def serves_ddp(self) -> bool:
        """Whether the ranks form a ``group`` of torch.distributed, where DDP averages gradients."""
        return hasattr(self, "group")

    @abstractmethod
    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        """Start to write the workers' mean of ``flat``, shape ``batch + (P,)``, to ``out``.

        ``out`` may be ``flat`` itself. The result is bitwise identical on all workers.
        """

    @abstractmethod
    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        """Start ``out_m <- sum_j W[m, j] flat_j``; ``out`` may be ``flat`` itself.

        Neither tensor may be touched before ``wait()`` has returned. Terms are those of
        :func:`terms`, added one after the other, each product and each sum rounded once: every
        transport gives a bitwise identical result.
        """

    @abstractmethod
    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        """Overwrite ``flat`` with the values of worker ``source``; any dtype."""

    @abstractmethod
    def gather(self, values: Tensor) -> Tensor:
        """All-gather a few values, ``batch + (k,)``, into ``(n, k)``.

        The result is on the CPU and bitwise identical on all workers, and so is what is computed
        from it: this is how ranks agree (contract C3).
        """

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        """Start :meth:`gather` of CPU values into ``out``; by default it blocks until the end."""
        out.copy_(self.gather(values))
        return Done()

    def all_gather(self, flat: Tensor) -> None:
        """Fill ``flat`` in place: rank m provides chunk m of ``flat.tensor_split(size)``."""
        for source, chunk in enumerate(flat.tensor_split(self.size)):
            if chunk.numel():
                self.broadcast(chunk, source)

    def wait_for_round(self) -> None:
        """Wait for a background round; a blocking call would be matched with its messages."""
        if self.drain is not None:
            self.drain()
        while self._running:
            self._running[0].wait()

    def leave_running(self, pending: Pending) -> Pending:
        """Keep an operation until a later round waits for it, or the next blocking call does."""
        return _Running(pending, self._running)

    def keep_for_replays(self, *used: object) -> None:
        """Keep these objects alive, because the replays of a CUDA graph will use their memory.

        Raises:
            RuntimeError: If this transport sends from the host, which a graph cannot capture.
        """
        if not self.waits_on_device:
            raise RuntimeError(
                f"a CUDA graph is captured, and {self!r} sends gradients from the host, which no "
                "replay would repeat; use torch.distributed with NCCL, or capture only the model, "
                "with torch.cuda.make_graphed_callables()"
            )
        self._captured += used

    def levels(self) -> list[Transport]:
        """Return transports that together reach every rank; the last one connects the workers."""
        return [self]

    def of_worker(self, values: Tensor) -> Tensor:
        """Return the mean of a few values over the ranks of this worker."""
        return values

    def mean(self, flat: Tensor) -> None:
        self.wait_for_round()
        self.start_mean(flat, flat).wait()

    def share(self, values: Tensor, out: Tensor) -> tuple[Transport, Tensor, Tensor]:
        """Return the transport between workers, and this rank's shard of both tensors."""
        return self, values, out

    def put_together(self, out: Tensor) -> None:  # noqa: B027 - most workers are one rank
        """All-gather the shards of :meth:`share` among the ranks of this worker."""

    def attach(self, optimizer: object) -> None:  # noqa: B027 - most transports need no hooks
        """Hook that is called when an optimizer starts to use this transport."""

    def check_hooks(self, on_gpus: bool) -> None:  # noqa: B027 - most backends take any thread
        """Raise if the hooks of a backward pass may not call this transport."""

    def give_up(self, reason: str) -> NoReturn:
        """Abort a round: raise here, and make the other ranks raise soon too."""
        raise RankMismatchError(reason)

    def abandon(self) -> None:  # noqa: B027 - most backends have nothing to close
        """Close this transport after a failure, so that waiting ranks fail at once."""

    def traffic(self) -> tuple[int, float]:
        """Return ``bytes_sent`` and ``wait_seconds``, also those of transports inside this one."""
        return self.bytes_sent, self.wait_seconds

    @contextmanager
    def scratch(self, like: Tensor) -> Iterator[Tensor]:
        """Yield a reusable scratch buffer: allocating one takes as long as sending it."""
        size = like.numel() * like.element_size()
        pool = enumerate(self._scratch)  # none is ever freed: another stream may still use it
        fits = [i for i, each in pool if len(each) >= size and each.device == like.device]
        with torch.inference_mode(False):  # an evaluation may allocate what training reuses
            buffer = self._scratch.pop(fits[0]) if fits else like.new_empty(size, dtype=torch.uint8)
        yield buffer[:size].view(like.dtype).view(like.shape)
        self._scratch.append(buffer)

    def free_scratch(self) -> None:
        """Free the scratch buffers. No operation may be running, not even on a GPU."""
        self._scratch = []

    @contextmanager
    def waiting(self) -> Iterator[None]:
        start = time.perf_counter()
        try:
            yield
        finally:
            self.wait_seconds += time.perf_counter() - start


class SoloTransport(Transport):
    """The only worker of its world: every operation is the identity."""

    rank = 0
    size = 1
    backend = "none"

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        out.copy_(flat)
        return Done()

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        return self.start_mean(flat, out)

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        """Leave ``flat`` as it is."""

    def gather(self, values: Tensor) -> Tensor:
        return values.detach().cpu().unsqueeze(0)


class Terms(NamedTuple):
    """How one worker mixes: ``scale * (own x_m + sum over peers (factor x_j))``."""

    own: float
    peers: tuple[tuple[int, float], ...]
    scale: float


@lru_cache(maxsize=4096)  # stacked workers ask for all rows in each exchange
def terms(mixing: MixingMatrix, rank: int) -> Terms:
    """Return the terms of row ``rank``, peers ascending.

    Equal weights are multiplied in once, at the end, which saves a pass for each peer.
    """
    own, peers = float(mixing.weights[rank, rank]), mixing.receives(rank)
    if all(abs(weight - own) < 1e-12 for _, weight in peers):
        return Terms(1.0, tuple((peer, 1.0) for peer, _ in peers), own)
    return Terms(own, peers, 1.0)


def total(values: Tensor, shards: Transport) -> Tensor:
    """Return the sum of a few values, ``batch + (k,)``, over the shards of a replica."""
    return values if shards.size == 1 else shards.gather(values).sum(0)


def arithmetic_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which values of ``dtype`` are averaged: at least fp32."""
    return torch.float32 if dtype in (torch.float16, torch.bfloat16) else dtype


def all_reduce_bytes(flat: Tensor, size: int) -> int:
    """Return the bytes that one rank sends in a ring all-reduce: ``2 (n - 1) / n`` of the tensor.

    Half precision is sent as fp32, in which it is summed.
    """
    return 2 * (size - 1) * flat.numel() * arithmetic_dtype(flat.dtype).itemsize // size
