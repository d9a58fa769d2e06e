"""Sends, averages and decodes buckets in a pipeline, while the backward pass goes on.

Each bucket goes through three *stages*, and each stage takes the buckets in their order:

1. The sender encodes the bucket and sends it.
2. The receiver waits for the other nodes' messages. With more than two nodes, it averages this
   node's slice and sends the mean back.
3. The decoder waits for the means, and decodes them if the node has only one rank.

Each stage has its own thread, so no bucket waits for the latency of the bucket before it. The two
stages that send have a transport each, on which all ranks post their messages in the same order.
With NCCL, all stages are queued on a side stream instead.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.transports.point_to_point import AllToAll, PointToPoint
from consensus_opt.transports.transport import Done, Pending, Then


class _Output(NamedTuple):
    """What a stage hands to the next one."""

    result: Any
    event: (
        torch.cuda.Event | None
    )  # on a GPU it marks the end of the stage's kernels; otherwise None


class _Duplex(NamedTuple):
    """The all-to-all between two nodes, with a separate transport for each direction.

    On a single gloo connection, the announcement of a receive buffer waits behind the buckets that
    its rank is sending, and the other direction of the link stands idle meanwhile.
    """

    sending: PointToPoint
    receiving: PointToPoint

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending:
        peer = 1 - self.sending.rank
        outgoing, incoming = sends[peer].view(-1), receives[peer].view(-1)
        received = self.receiving.post([], [(peer, incoming)] if incoming.numel() else [])
        sent = self.sending.post([(peer, outgoing)] if outgoing.numel() else [], [])
        return Then(received, sent.wait)


class Stages:
    """The stages between one rank and its counterparts; creating them is collective.

    Attributes:
        first: The transport of the first stage.
        second: The transport of the second stage, which between two nodes sends nothing.
        outgoing: What the first stage sends with. Between two nodes it may use both transports.
        users: The number of exchanges that have opened the stages, and not closed them.
    """

    def __init__(self, across: PointToPoint) -> None:
        self.users = 0
        self.first = across
        if across.takes_threads:
            self.first = across.duplicate()
        self.second = self.first
        self.outgoing: AllToAll = self.first
        if across.takes_threads and (across.size > 2 or across.announces_receives):
            self.second = across.duplicate()
        if across.size == 2 and self.second is not self.first:
            both = self.first, self.second
            self.outgoing = _Duplex(both[across.rank], both[1 - across.rank])
        self._sender = _Stage()
        self._receiver = _Stage()
        self._decoder = _Stage()

    def start(
        self,
        send: Callable[[], Pending],
        receive: Callable[[Pending], Pending],
        device: torch.device,
    ) -> Pending:
        """Start ``receive(send()).wait()``, after the kernels queued on the current stream."""
        ready = torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None
        if self.first.waits_on_device and device.type == "cuda":
            output = self._sender.run(lambda: receive(send()).wait(), device, ready)
            return Then(Done(), lambda: _wait_for(output.event, device))
        if not self.first.takes_threads:
            pending = send()
            return Then(Done(), lambda: receive(pending).wait())
        sent = self._sender.thread.submit(self._sender.run, send, device, ready)
        received = self._receiver.follow(sent, receive, device)
        decoded = self._decoder.follow(received, lambda pending: pending.wait(), device)
        return Then(Done(), lambda: _wait_for(decoded.result().event, device))

    def close(self) -> None:
        """End the threads, and close the transports that were made for them; nothing may run."""
        for stage in self._sender, self._receiver, self._decoder:
            stage.thread.shutdown()
        if self.first.takes_threads:
            self.abandon()

    def abandon(self) -> None:
        """Close both transports after a failure, so that the ranks that wait in them fail too."""
        self.first.abandon()
        self.second.abandon()


class _Stage:
    """A thread, which starts at its first use, and a side stream on each GPU."""

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1, "consensus_opt")
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def follow(
        self, before: Future[_Output], work: Callable[[Pending], object], device: torch.device
    ) -> Future[_Output]:
        """Run ``work`` in this stage's thread, on the result of the stage before."""

        def run() -> _Output:
            output = before.result()
            return self.run(lambda: work(output.result), device, output.event)

        return self.thread.submit(run)

    @torch.no_grad()
    def run(self, work: Callable[[], object], device: torch.device, after: Any) -> _Output:
        """Run ``work`` now; on a GPU its kernels go to the side stream, ``after`` an event."""
        if device.type != "cuda":
            return _Output(work(), None)
        torch.cuda.set_device(device)  # a new thread would create a context on GPU 0
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        stream = self._streams[device]
        stream.wait_event(after)
        with torch.cuda.stream(stream):
            result = work()
            return _Output(result, stream.record_event())


def _wait_for(event: torch.cuda.Event | None, device: torch.device) -> None:
    if event is not None:
        torch.cuda.current_stream(device).wait_event(event)
