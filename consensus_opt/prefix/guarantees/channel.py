"""Small messages among all ranks, which travel beside the rounds and are read some steps later.

All ranks start and read them in the same steps, so they draw the same conclusions (contract C3).
The host never waits for a GPU to start one: a thread does that.
"""

import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.connecting import connect_beside
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.optimizer.views import Workers
from consensus_opt.transports.tensors import start_copy_to_host
from consensus_opt.transports.transport import Pending

type Connect = Callable[[], BackendTransport]
"""Returns a new transport over all ranks; collective."""
type Message = Callable[[], Tensor]
"""Waits for a message, and returns its result on the CPU."""
type _Started = tuple[Pending, Tensor]


class Report(NamedTuple):
    """What a rank tells all others; when they are read, each field has a value for each rank."""

    is_present: Any = 1
    has_bad_gradient: Any = 0
    obstacle: Any = 0
    trains_unaveraged: Any = 0
    written: Any = 0
    averages: Any = 0
    has_written_buffer: Any = 0
    buffers: Any = 0


def connect_watched(workers: Workers, connect: Connect) -> BackendTransport:
    """Call ``connect`` so that the workers' own transports notice a rank that fails meanwhile."""
    levels = [
        each for each in (workers.shards, *workers.context.transport.levels()) if each.size > 1
    ]
    of_torch = [each for each in levels if isinstance(each, TorchTransport)]
    if not levels or len(of_torch) < len(levels):
        return connect()  # it goes through Horovod, which notices that itself
    with workers.context.guard.hold():
        return connect_beside(of_torch, connect)


class Channel:
    """A transport of its own, so that its messages need not keep an order with those of rounds.

    Attributes:
        close: Gives up the messages in flight; that also happens at exit.
    """

    def __init__(self, connect: Connect) -> None:
        self._transport = connect()
        self._thread = ThreadPoolExecutor(1)  # its thread starts at the first use
        self._latest: Future[_Started] | None = None
        self.close = weakref.finalize(self, self._transport.drop_messages)

    @property
    def transport(self) -> BackendTransport:
        """The transport, for a blocking call; it follows all messages so far."""
        if self._latest is not None:
            self._latest.result()
        return self._transport

    @property
    def goes_through_horovod(self) -> bool:
        """Whether a rank in ``hvd.join()`` answers each message with zeros."""
        return not isinstance(self._transport, TorchTransport)

    def start_gather(self, numbers: Sequence[Tensor | int]) -> Message:
        """Start to all-gather some integers, of which any may be a tensor on a GPU."""
        on_gpu = {i: n for i, n in enumerate(numbers) if isinstance(n, Tensor) and not n.is_cpu}
        known = [0 if i in on_gpu else int(number) for i, number in enumerate(numbers)]
        own = torch.tensor(known, dtype=torch.int64, device="cpu")
        if not on_gpu:
            return self._start(partial(self._gather, own), needs_gpu=False)
        device = next(iter(on_gpu.values())).device
        copy = start_copy_to_host(torch.stack([n.to(device, torch.int64) for n in on_gpu.values()]))

        def gather() -> _Started:
            own[list(on_gpu)] = copy()
            return self._gather(own)

        return self._start(gather, needs_gpu=True)

    def _gather(self, own: Tensor) -> _Started:
        transport = self._transport
        rows = own.new_zeros(transport.size, len(own))
        if not self.goes_through_horovod:
            return transport.start_gather(own, rows), rows
        rows[transport.rank] = own  # its gather would block, to look for ranks in hvd.join()
        return transport.start_sum(rows), rows

    def start_sum(self, values: Tensor, prepare: Callable[[Tensor], Tensor]) -> Message:
        """Start to sum what ``prepare`` makes of each rank's values, once they are on the CPU."""
        copy = start_copy_to_host(values)

        def add() -> _Started:
            own = prepare(copy())
            return self._transport.start_sum(own), own

        return self._start(add, needs_gpu=not values.is_cpu)

    def _start(self, operation: Callable[[], _Started], needs_gpu: bool) -> Message:
        if not needs_gpu and self._latest is None:
            return partial(_wait, operation())
        future = self._thread.submit(operation)
        self._latest = future
        return lambda: _wait(future.result())


def _wait(started: _Started) -> Tensor:
    pending, result = started
    pending.wait()
    return result
