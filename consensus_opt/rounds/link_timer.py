"""Times the messages of a rank's rounds, for the estimates of ``methods/link.py``.

Messages that a thread waits for are timed by that thread. Those that NCCL queues on a stream are
timed by events, which the thread of the next round reads, so the host never waits for the GPU.
"""

from time import perf_counter
from typing import Any

import torch

from consensus_opt.methods.link import RoundTimes
from consensus_opt.transports.pipeline import is_in_background
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.step_timer import now


class TimedRound:
    """The moments of one round, each noted by the thread in which it happens.

    ``is_ahead`` tells whether the payload travels at the same time as the header, and not after it.
    """

    def __init__(self, transport: Transport, is_ahead: bool) -> None:
        self._transport = transport
        self._is_ahead = is_ahead
        self._header_sent = 0.0
        self._header_arrived = 0.0
        self._launched = 0.0
        self._traffic_before = 0, 0.0
        self._queued_on: torch.device | None = None
        self._events: list[Any] = []
        self._times = RoundTimes()

    def note_header_sent(self) -> None:
        self._header_sent = perf_counter()

    def note_headers_arrived(self) -> None:
        self._header_arrived = perf_counter()

    def note_launch(self, device: torch.device) -> None:
        """Take note that the payload's first message starts."""
        transport = self._transport
        self._launched = perf_counter()
        self._traffic_before = transport.traffic()
        if device.type == "cuda" and transport.waits_on_device and not is_in_background():
            self._queued_on = device
            self._events = [now(device)]

    def note_arrival(self, phases: int, overlaps: bool) -> None:
        """Take note that the payload has arrived.

        ``phases`` is the number of its messages that had to follow each other. ``overlaps`` tells
        whether they could move while the step computed.
        """
        sent, waited = self._transport.traffic()
        sent_before, waited_before = self._traffic_before
        seconds = perf_counter() - (self._header_arrived if self._is_ahead else self._launched)
        if self._queued_on is not None:
            self._events.append(now(self._queued_on))
        elif not is_in_background():  # without a thread, only the step's own wait can be timed
            seconds = waited - waited_before
            overlaps = False
        trips = phases if self._is_ahead else phases + 1
        self._times = RoundTimes(0.0, seconds, sent - sent_before, trips, overlaps)

    def result(self) -> RoundTimes:
        """Return the times, which are empty unless the round is complete; it never blocks."""
        if not self._times.trips:
            return RoundTimes()
        header = self._header_arrived - self._header_sent
        times = self._times._replace(header_seconds=header)
        if not self._events:
            return times
        begun, ended = self._events
        if not ended.query():
            return RoundTimes()
        seconds = begun.elapsed_time(ended) / 1000
        return times._replace(payload_seconds=seconds - header if self._is_ahead else seconds)
