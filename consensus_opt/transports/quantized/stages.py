"""Runs the two stages of each bucket, in the order of the buckets, beside the backward pass.

The first stage encodes and sends a bucket, and the second one receives and decodes it. Each has a
thread and a transport of its own. So the link stays busy, and all ranks post their messages on each
transport in the same order. With NCCL both stages are queued on a side stream instead.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import torch

from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Done, Pending, Then

Result = TypeVar("Result")


class Stages:
    """The stages between one rank and its counterparts; creating them is collective.

    Attributes:
        first: Carries the messages of the first stage.
        second: Carries the means of the second one, which two nodes do not need.
    """

    def __init__(self, across: PointToPoint) -> None:
        self.first = across.duplicate() if across.takes_threads else across
        has_means = across.takes_threads and across.size > 2
        self.second = across.duplicate() if has_means else self.first
        self._sender, self._receiver = _Stage(), _Stage()

    def start(
        self, send: Callable[[], Pending], receive: Callable[[Pending], None], device: torch.device
    ) -> Pending:
        """Start ``receive(send())``, after the kernels that are queued on the current stream."""
        ready = torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None
        sender, receiver = self._sender, self._receiver
        if self.first.waits_on_device and device.type == "cuda":
            _, done = sender.run(lambda: receive(send()), device, ready)
            return Then(Done(), lambda: _wait_for(done, device))
        if not self.first.takes_threads:
            pending = send()
            return Then(Done(), lambda: receive(pending))
        sent = sender.thread.submit(sender.run, send, device, ready)

        def complete() -> Any:
            pending, encoded = sent.result()
            return receiver.run(lambda: receive(pending), device, encoded)[1]

        received = receiver.thread.submit(complete)
        return Then(Done(), lambda: _wait_for(received.result(), device))

    def abandon(self) -> None:
        """Close both transports after a failure, so that the ranks that wait in them fail too."""
        self.first.abandon()
        self.second.abandon()


class _Stage:
    """A thread, which starts at its first use, and a side stream on each GPU."""

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1, "consensus_opt")
        self._streams: dict[torch.device, Any] = {}

    @torch.no_grad()
    def run(
        self, work: Callable[[], Result], device: torch.device, after: Any
    ) -> tuple[Result, Any]:
        """Return the result, and on a GPU an event at its end; it begins ``after`` an event."""
        if device.type != "cuda":
            return work(), None
        torch.cuda.set_device(device)  # a new thread would create a context on GPU 0
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        stream = self._streams[device]
        stream.wait_event(after)
        with torch.cuda.stream(stream):
            return work(), stream.record_event()


def _wait_for(event: Any, device: torch.device) -> None:
    if event is not None:
        torch.cuda.current_stream(device).wait_event(event)
