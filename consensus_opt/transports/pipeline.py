"""Buckets pass through a transport a few at a time, in the foreground or in the background."""

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import cache
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.transport import Pending, Transport

_THREAD = threading.local()
"""In the thread of a background round, ``is_awaited`` of its pipeline."""
_STARTED: WeakKeyDictionary[Transport, int] = WeakKeyDictionary()
"""The transports that have run a background round, each with the id of its process."""


class DeferredError(RuntimeError):
    """A background round has failed; its argument is a slow function that returns the reason.

    The peer may only have finished training, so only a caller that needs the result finds out.
    """


class Preamble(Protocol):
    """Messages on the host that go with the buckets of a background round: its header."""

    def start(self) -> None:
        """Start them, before the first bucket."""

    def wait(self) -> None:
        """Complete them, while the first buckets are in flight."""

    def end(self) -> None:
        """Send what follows the last bucket."""


class Pipeline:
    """Keeps a window of buckets in flight.

    Args:
        transfers: For each bucket a generator. It starts an operation, yields it, and resumes when
            the operation is complete.
        on_complete: Called once, after the last bucket.

    Attributes:
        waited: Seconds that callers have blocked in ``wait``.
    """

    def __init__(
        self,
        transfers: Iterable[Iterator[Pending]],
        window: int,
        on_complete: Callable[[], None] | None = None,
    ) -> None:
        self._on_complete = on_complete
        self.waited = 0.0
        self._queued = iter(transfers)
        self._window = window
        self._running: deque[tuple[Iterator[Pending], Pending]] = deque()
        self._join: Callable[[], object] | None = None
        self._device_done: tuple[torch.device, Any] | None = None
        self._is_awaited = threading.Event()
        self._is_complete = False

    def launch(self) -> None:
        """Start as many buckets as the window holds."""
        while len(self._running) < self._window:
            if (transfer := next(self._queued, None)) is None:
                return
            self._advance(transfer)

    def run_in_background(
        self,
        transport: Transport,
        device: torch.device,
        used: Iterable[Tensor] = (),
        preamble: Preamble | None = None,
        avoids_nccl: bool = False,
    ) -> None:
        """Complete the buckets while the calling thread computes.

        On a GPU their kernels run on a side stream. With NCCL they are all queued there now; with
        other backends a thread waits for each message. If the transport allows neither, only the
        first buckets are in flight until :meth:`wait`.

        Args:
            transport: Carries the buckets.
            device: The device of the buckets.
            used: Tensors that the side stream uses, and whose owner may be freed meanwhile.
            preamble: Runs in the thread; it needs a transport for which there is one.
            avoids_nccl: Whether the thread sends them through host memory even beside NCCL. They
                have to be point-to-point messages.
        """
        # An evaluation may drain in inference mode, and what is made then is written later.
        transport.drain = torch.inference_mode(False)(self.wait)
        _STARTED[transport] = os.getpid()
        starts_there = transport.starts_in_thread
        is_queued = transport.waits_on_device and device.type == "cuda"
        is_queued = is_queued and not (avoids_nccl and starts_there)
        allows_thread = transport.takes_threads or (transport.waits_on_device and starts_there)
        has_thread = preamble is not None or (allows_thread and not is_queued)
        if not is_queued and not (has_thread and starts_there):
            self.launch()
        if device.type == "cuda" and (is_queued or has_thread):
            _side_stream(device).wait_stream(torch.cuda.current_stream(device))
            for tensor in used:
                if tensor.device == device:
                    tensor.record_stream(_side_stream(device))
        if is_queued:
            self._complete_on(device)
        if has_thread:
            thread = ThreadPoolExecutor(1)
            self._join = thread.submit(self._run_thread, device, preamble).result
            thread.shutdown(wait=False)  # it ends with its work, for which Python waits

    def wait(self) -> None:
        """Wait until all buckets are complete; on a GPU the current stream waits for them."""
        if getattr(_THREAD, "is_awaited", None) is self._is_awaited:  # from its own thread
            return
        begun = time.perf_counter()
        try:
            if not self.settle():
                self._complete()
        except DeferredError as error:
            raise (error if is_in_background() else error.args[0]()) from error.__cause__
        self.waited += time.perf_counter() - begun

    def wait_for_arrival(self) -> None:
        """Wait for what moves in the background, and leave any error to :meth:`wait`.

        Where all buckets are queued on a GPU, only the current stream waits.
        """
        begun = time.perf_counter()
        if self._device_done is None:
            with suppress(RuntimeError):
                self.settle()
        self._follow_side_stream()
        self.waited += time.perf_counter() - begun

    def settle(self) -> bool:
        """Wait for the background thread and stream, which needs no call on other ranks.

        Return whether all buckets are complete. If not, none has got past its first operation.
        """
        self._is_awaited.set()
        if self._join is not None:
            self._join()
        self._follow_side_stream()
        return self._is_complete

    def _follow_side_stream(self) -> None:
        if self._device_done is not None:
            # An event, because the side stream may already hold another optimizer's round.
            device, event = self._device_done
            torch.cuda.current_stream(device).wait_event(event)

    @torch.no_grad()
    def _run_thread(self, device: torch.device, preamble: Preamble | None) -> None:
        _THREAD.is_awaited = self._is_awaited
        if device.type == "cuda":
            torch.cuda.set_device(device)  # a new thread would create a context on GPU 0
            torch.cuda.set_stream(_side_stream(device))  # Horovod's header uses the GPU too
        if preamble is not None:
            preamble.start()
        if not self._is_complete:
            self._complete_on(device, preamble)
        if preamble is not None:
            preamble.wait()
            preamble.end()

    def _complete_on(self, device: torch.device, preamble: Preamble | None = None) -> None:
        side = _side_stream(device) if device.type == "cuda" else None
        with nullcontext() if side is None else torch.cuda.stream(side):
            self.launch()
            if preamble is not None:
                preamble.wait()
            self._complete()
        if side is not None:
            self._device_done = device, side.record_event()

    def _complete(self) -> None:
        self.launch()
        while self._running:
            transfer, pending = self._running.popleft()
            pending.wait()
            self._advance(transfer)
            self.launch()
        on_complete = self._on_complete
        self._on_complete = None
        self._is_complete = True
        if on_complete is not None:
            on_complete()

    def _advance(self, transfer: Iterator[Pending]) -> None:
        if (pending := next(transfer, None)) is not None:
            self._running.append((transfer, pending))


def finish_rounds(backend: str) -> None:
    """Complete the rounds in flight before their backend shuts down, ignoring failed peers."""
    _THREAD.is_awaited = threading.Event()  # as in the background, nobody needs the results
    try:
        for transport, pid in list(_STARTED.items()):
            across = transport.levels()[-1]
            if across.backend == backend and pid == os.getpid():
                with suppress(RuntimeError):
                    transport.wait_for_round()
                    across.wait_for_round()
    finally:
        del _THREAD.is_awaited


def is_in_background() -> bool:
    """Tell whether this is the thread of a background round."""
    return hasattr(_THREAD, "is_awaited")


def wait_until_awaited(timeout: float) -> bool:
    """In a background round, wait until the training thread blocks on it; False after a timeout.

    A backend calls this before an operation that must not run beside the script's own.
    """
    return not is_in_background() or _THREAD.is_awaited.wait(timeout)


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the one stream of background rounds: each further stream would keep memory.

    Its priority takes it out of the pool from which DDP's hooks draw their streams.
    """
    return torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]


def broadcast(transport: Transport, x: Buckets) -> None:
    """Give all workers the values of worker 0."""
    for number in range(len(x)):
        values = x.read(number)
        transport.broadcast(values)
        x.write(number, values)
    x.store()
