"""Which rank is slow: between rounds no barrier hides how long a rank's own steps take."""

from __future__ import annotations

import time

import torch


class Pace:
    """Measures this process's time per step, without what it waits for others.

    On a GPU, events measure it, and are read a round later, so that the host does not wait.

    Attributes:
        given: The seconds that a loop by time has measured itself; None outside of such a loop.
    """

    def __init__(self) -> None:
        self.given: float | None = None
        self._begun: tuple[float, int, torch.device] | None = None
        self._events: list[tuple[torch.cuda.Event, int]] = []

    def begin(self, clock: int, device: torch.device) -> None:
        """Start to measure, after a round."""
        self._begun = time.perf_counter(), clock, device
        if device.type == "cuda":
            self._events = [*self._events[-2:], (_event(device), clock)]

    def take(self, clock: int) -> float:
        """Return the seconds per step since then; 0 where they are not known."""
        if self.given is not None or self._begun is None:
            return self.given or 0.0
        if not self._events:
            return (time.perf_counter() - self._begun[0]) / max(1, clock - self._begun[1])
        self._events.append((_event(self._begun[2]), clock))
        if len(self._events) < 4 or not self._events[1][0].query():  # type: ignore[no-untyped-call]
            return 0.0
        (start, first), (end, last), *_ = self._events
        seconds: float = start.elapsed_time(end) / 1000
        return seconds / max(1, last - first)


def _event(device: torch.device) -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))  # the current device may be another one
    return event
