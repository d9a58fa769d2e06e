"""Times a rank's own steps, without waiting: that shows stragglers, and steers ``by_time``."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from consensus_opt.transports.tensors import is_capturing


class _Start(NamedTuple):
    """The beginning of an interval."""

    moment: Any  # a CUDA event, or the host's time
    clock: int
    device: torch.device


class _Interval(NamedTuple):
    """The time between two CUDA events."""

    begun: Any
    ended: Any
    steps: int = 1

    def seconds(self) -> float:
        return float(self.begun.elapsed_time(self.ended) / 1000)


class StepTimer:
    """Times the steps of a rank, and its waits for communication.

    On a GPU it uses events, which are read a round later, so that the host does not wait.
    An event is dropped when it has been read, so only those that the GPU has yet to reach are kept.

    Attributes:
        given: The seconds that a loop by time has measured itself; None outside of such a loop.
        of_workers: Seconds per step of each worker, from the last headers.
    """

    def __init__(self) -> None:
        self.given: float | None = None
        self.of_workers: dict[int, float] = {}
        self._started: _Start | None = None
        self._intervals: deque[_Interval] = deque()
        self._waits: deque[_Interval] = deque()
        self._seconds = 0.0
        self._waited = 0.0

    @property
    def seconds(self) -> float:
        """Seconds per step in the last interval that is complete; 0 if there is none."""
        return self._seconds if self.given is None else self.given

    def start(self, clock: int, device: torch.device) -> None:
        """Begin an interval in which this rank only computes."""
        self._started = _Start(now(device), clock, device)

    def stop(self, clock: int) -> None:
        """End that interval, if there is one."""
        if self._started is None:
            return
        begun, first, device = self._started
        self._started = None
        ended = now(device)
        steps = max(1, clock - first)
        if device.type != "cuda":
            self._seconds = (ended - begun) / steps
            return
        while self._intervals and self._intervals[0].ended.query():
            interval = self._intervals.popleft()
            self._seconds = interval.seconds() / interval.steps
        self._intervals.append(_Interval(begun, ended, steps))

    @contextmanager
    def waiting(self, device: torch.device) -> Iterator[None]:
        """Time how long a GPU stands still for what the block waits for."""
        is_timed = device.type == "cuda" and not is_capturing(device)  # no graph can be timed
        begun = now(device) if is_timed else None
        yield
        if is_timed:
            self._read_waits()
            self._waits.append(_Interval(begun, now(device)))

    def take_idle_seconds(self, device: torch.device, host_wait: float) -> float:
        """Return the time lost to waiting, given the seconds for which the host has blocked.

        A GPU may compute while the host waits, so there only the device's own waits count.
        """
        return self.take_device_wait() if device.type == "cuda" else host_wait

    def take_device_wait(self) -> float:
        """Return the seconds of those waits that have ended since the last call."""
        self._read_waits()
        seconds = self._waited
        self._waited = 0.0
        return seconds

    def _read_waits(self) -> None:
        while self._waits and self._waits[0].ended.query():
            self._waited += self._waits.popleft().seconds()


def now(device: torch.device) -> Any:
    """Return the host's time, or an event on the current stream of a GPU."""
    if device.type != "cuda":
        return time.perf_counter()
    event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))  # the current device may be another one
    return event
