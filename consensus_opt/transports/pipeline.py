"""Buckets pass through a transport a few at a time, in the foreground or in the background."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import torch
from torch import Tensor

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compression import Compression
from consensus_opt.transports.transport import Pending, Transport, arithmetic_dtype


class Stream:
    """Buckets in flight, a window of them at any time.

    Args:
        transfers: For each bucket a generator. It starts an operation, yields it, and goes on when
            the operation has ended.
        window: Number of buckets in flight at the same time.
    """

    def __init__(self, transfers: Iterable[Iterator[Pending]], window: int) -> None:
        self._waiting, self._window = iter(transfers), window
        self._running: deque[tuple[Iterator[Pending], Pending]] = deque()
        self._elsewhere: Callable[[], object] | None = None
        self._is_complete = False

    def launch(self) -> None:
        """Start as many buckets as the window holds."""
        while len(self._running) < self._window:
            if (transfer := next(self._waiting, None)) is None:
                return
            self._advance(transfer)

    def travel(
        self, transport: Transport, device: torch.device, used: Iterable[Tensor] = ()
    ) -> None:
        """Complete the buckets in the background, while this thread computes.

        Another thread waits for them; or, where waiting only queues work for a GPU, another stream.
        The allocator learns that this stream uses the tensors ``used``: their owner may be dropped.
        """
        # An evaluation may drain in inference mode, and what is made then is written later.
        transport.drain = torch.inference_mode(False)(self.land)
        if transport.waits_on_device and device.type == "cuda":
            side = _side_stream(device)
            side.wait_stream(torch.cuda.current_stream(device))
            for tensor in used:
                if tensor.device == device:
                    tensor.record_stream(side)
            with torch.cuda.stream(side):
                self._complete()
            self._elsewhere = lambda: torch.cuda.current_stream(device).wait_stream(side)
            return
        self.launch()
        if transport.takes_threads:
            thread = ThreadPoolExecutor(1)
            stream = torch.cuda.current_stream(device) if device.type == "cuda" else None
            self._elsewhere = thread.submit(self._complete_on, stream).result
            thread.shutdown(wait=False)  # it ends with its work, for which Python waits

    def land(self) -> None:
        """Wait until all buckets are complete."""
        (self._elsewhere or self._complete)()

    def settle(self) -> bool:
        """Wait for the other thread or stream, which needs no call on other ranks.

        Returns:
            Whether all buckets are complete. If not, none has got past its first operation.
        """
        if self._elsewhere is not None:
            self._elsewhere()
        return self._is_complete

    @torch.no_grad()
    def _complete_on(self, stream: torch.cuda.Stream | None) -> None:
        """Complete the buckets in another thread, which has settings of its own."""
        with torch.cuda.stream(stream):
            self._complete()

    def _complete(self) -> None:
        self.launch()
        while self._running:
            transfer, pending = self._running.popleft()
            pending.wait()
            self._advance(transfer)
            self.launch()
        self._is_complete = True

    def _advance(self, transfer: Iterator[Pending]) -> None:
        if (pending := next(transfer, None)) is not None:
            self._running.append((transfer, pending))


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the one stream of background rounds: each further stream would keep memory."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def transfers(
    transport: Transport, x: Buckets, matrices: Sequence[MixingMatrix] | None
) -> Iterator[Iterator[Pending]]:
    """Yield for each bucket a generator that mixes it in place."""

    def transfer(number: int) -> Iterator[Pending]:
        values = x.read(number)
        yield from mixed(transport, values, values, matrices)
        x.write(number, values)

    return map(transfer, range(len(x)))


def mixed(
    transport: Transport,
    values: Tensor,
    target: Tensor,
    matrices: Sequence[MixingMatrix] | None,
    compression: Compression | None = None,
    weight: Tensor | None = None,
) -> Iterator[Pending]:
    """Write what all exchanges of a round make of a bucket to ``target``, which may be ``values``.

    Args:
        transport: Reaches the other workers.
        values: Of the bucket.
        target: Of the same shape.
        matrices: One for each exchange; None for the mean over all workers.
        compression: Of this bucket.
        weight: Of this worker in the mean, shape ``batch``, 1 on average; None: all count alike.
    """
    if weight is not None:
        values = target.copy_(weighted(values, weight))
    if matrices is None and compression is None:
        yield transport.start_mean(values, target)
        return
    across, part, place = transport.share(values, target)
    for mixing in [None] if matrices is None else matrices:
        if compression is not None:
            yield from compression.run(across, part, mixing, place)
        elif mixing is not None:
            yield across.start_exchange(part, mixing, place)
        part = place
    transport.put_together(target)


def weighted(values: Tensor, weight: Tensor) -> Tensor:
    """Return the values times the worker's weight; 0 times inf or nan is 0."""
    if weight.dim():  # of stacked workers
        factor = weight.to(values.device, arithmetic_dtype(values.dtype)).unsqueeze(-1)
        return torch.where(factor > 0, values * factor, 0.0).to(values.dtype)
    # A number goes to a GPU with the kernel; for a tensor the host would wait.
    return values * weight.item() if weight > 0 else torch.zeros_like(values)


def broadcast(transport: Transport, x: Buckets) -> None:
    """Give all workers the values of worker 0."""
    for number in range(len(x)):
        values = x.read(number)
        transport.broadcast(values)
        x.write(number, values)
    x.store()
