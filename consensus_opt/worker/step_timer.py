"""Times a rank's steps and its waits for messages, on the clock of the device that trains.

On a GPU it uses events, and reads them once the GPU has passed them, so the host never waits.

A *lap* is a timed stretch of one or more steps.

A step may also wait for a message outside of this package: in the script's ``synchronize()``, or in
a collective call that queues behind the message. No event can distinguish such a *hidden wait* from
computation. So some steps are *exposed*: they do not overlap their messages with the script's work,
and then all waiting happens where it can be timed. See ``Rounds.expose``.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, NamedTuple
from weakref import WeakSet

import torch

from consensus_opt.transports.tensors import is_capturing

_EXPOSED_LAPS, _OTHER_LAPS = 3, 5
"""The numbers of laps whose median is taken, so that a compilation or an evaluation is ignored."""
_NOTICEABLE = 1.25
"""Steps that differ from the exposed ones by this factor have changed, or contain a hidden wait.

The value was chosen by judgement, not tuned.
"""
_OFTEN, _RARELY = 16, 128
"""One in ``_OFTEN`` rounds is exposed while steps differ noticeably, and else one in ``_RARELY``.

The values were chosen by judgement, not tuned.
"""


def now(device: torch.device) -> Any:
    """Return the host's time, or an event on the current stream of a GPU."""
    if device.type != "cuda":
        return time.perf_counter()
    event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))  # the current device may be another one
    return event


class _Span(NamedTuple):
    """The time between two results of :func:`now`."""

    begun: Any
    ended: Any

    def is_over(self) -> bool:
        return isinstance(self.ended, float) or bool(self.ended.query())

    def seconds(self) -> float:
        if isinstance(self.ended, float):
            return float(self.ended - self.begun)
        return float(self.begun.elapsed_time(self.ended) / 1000)


class _Waits:
    """A sum of spans, which keeps only the events that the GPU has yet to reach."""

    def __init__(self) -> None:
        self.unread: deque[_Span] = deque()
        self.seconds = 0.0

    def add(self, span: _Span) -> None:
        self.read()
        self.unread.append(span)

    def read(self) -> bool:
        """Add up the spans that are over, and tell whether all are."""
        while self.unread and self.unread[0].is_over():
            self.seconds += self.unread.popleft().seconds()
        return not self.unread


class Lap(NamedTuple):
    """The time of one or more steps.

    Attributes:
        clock: The clock at its end.
        seconds: How long the steps took together.
        waited: The part of ``seconds`` in which this package waited for messages, of any optimizer.
        is_exposed: Whether the steps were exposed, so that ``waited`` contains all their waiting.
        in_script: The part of the seconds that the script spent in its own collective calls.
    """

    clock: int
    steps: int
    seconds: float
    waited: float = 0.0
    is_exposed: bool = False
    in_script: float = 0.0

    @property
    def computed(self) -> float:
        """The seconds without ``waited``. Unless ``is_exposed``, hidden waits may be among them."""
        return max(0.0, self.seconds - self.waited)


@dataclass
class _Running:
    """A lap that has begun."""

    begun: Any
    clock: int
    device: torch.device
    waits: _Waits = field(default_factory=_Waits)
    in_script: _Waits = field(default_factory=_Waits)
    is_exposed: bool = False


class Stopwatch:
    """Times laps of steps. While one runs, it learns of every wait in this process."""

    def __init__(self) -> None:
        self.running: _Running | None = None
        self._ended: deque[tuple[_Running, _Span, int]] = deque()
        with _LOCK:
            _STOPWATCHES.add(self)

    def start(self, clock: int, device: torch.device) -> None:
        """Begin a lap, and drop the one that is running."""
        self.running = _Running(now(device), clock, device)

    def stop(self, clock: int) -> None:
        lap = self.running
        self.running = None
        if lap is not None:
            self._ended.append((lap, _Span(lap.begun, now(lap.device)), clock))

    def take(self) -> list[Lap]:
        """Return the laps that the device has finished since the last call; it never blocks."""
        laps = []
        while self._ended:
            lap, span, clock = self._ended[0]
            if not (span.is_over() and lap.waits.read() and lap.in_script.read()):
                break
            self._ended.popleft()
            steps = max(1, clock - lap.clock)
            waited, in_script = lap.waits.seconds, lap.in_script.seconds
            laps.append(Lap(clock, steps, span.seconds(), waited, lap.is_exposed, in_script))
        return laps


_STOPWATCHES: WeakSet[Stopwatch] = WeakSet()
_LOCK = threading.Lock()


def _running_laps() -> list[_Running]:
    with _LOCK:
        return [lap for watch in _STOPWATCHES if (lap := watch.running) is not None]


@contextmanager
def _adding_to(sums: list[tuple[torch.device, _Waits]]) -> Iterator[None]:
    """Add the time of the block to these sums, each by the clock of its device."""
    # Work cannot be timed while a CUDA graph is captured.
    devices = {device for device, _ in sums if not is_capturing(device)}
    begun = {device: now(device) for device in devices}
    yield
    spans = {device: _Span(begun[device], now(device)) for device in devices}
    for device, waits in sums:
        if device in spans:
            waits.add(spans[device])


def waiting_in_script() -> AbstractContextManager[None]:
    """Time how long the training stands still in a collective call of the script."""
    laps = _running_laps() if threading.current_thread() is threading.main_thread() else ()
    return _adding_to([(lap.device, lap.in_script) for lap in laps])


class Computation:
    """Separates a step's computation from hidden waits, by comparing it with exposed steps."""

    def __init__(self) -> None:
        self._exposures = 0
        self._exposed: deque[Lap] = deque(maxlen=_EXPOSED_LAPS)
        self._others: deque[Lap] = deque(maxlen=_OTHER_LAPS)

    def add(self, lap: Lap) -> float:
        """Learn from a lap, and return an upper bound on its seconds of computation."""
        (self._exposed if lap.is_exposed else self._others).append(lap)
        if not self._exposed:
            return lap.computed
        return min(lap.computed, lap.steps * _typical_step(self._exposed))

    @property
    def hidden_wait(self) -> float:
        """The seconds of hidden waiting in a typical step, or 0 if noise can explain them."""
        if not self._has_changed():
            return 0.0
        excess = _typical_step(self._others) - _typical_step(self._exposed)
        messages = self._exposed[-1].waited / self._exposed[-1].steps
        return max(0.0, min(excess, messages))

    def _has_changed(self) -> bool:
        if not self._exposed or len(self._others) < _OTHER_LAPS:
            return False
        shorter, longer = sorted(map(_typical_step, (self._exposed, self._others)))
        return longer > _NOTICEABLE * shorter

    def exposes(self, number: int) -> bool:
        """Tell whether the round of this number is to be exposed, and count it if so.

        Each rank decides by its own times. An exposed round delays all ranks, so they all choose
        among the same few round numbers.
        """
        interval = _OFTEN if self._has_changed() else _RARELY
        is_due = self._exposures < _EXPOSED_LAPS or number % interval == 0
        self._exposures += is_due
        return is_due


def _typical_step(laps: deque[Lap]) -> float:
    return median_low(lap.computed / lap.steps for lap in laps)


class StepTimer:
    """Times an optimizer's steps between its rounds, and its waits for the log.

    Attributes:
        given: The step time that ``optimizer.steps(by_time=...)`` has measured itself; None outside
            of such a loop.
        of_workers: The ``busy`` seconds of each worker, from the last headers.
        computation: Takes hidden waits out of the step times. It is None unless the method's budget
            of bytes depends on those times.
        is_exposure_due: Whether ``computation`` needs the coming step to be exposed.
        latest_round: The ``TimedRound`` of the latest round, until the next header takes its times.
    """

    def __init__(self) -> None:
        self.given: float | None = None
        self.of_workers: dict[int, float] = {}
        self.computation: Computation | None = None
        self.is_exposure_due = False
        self.latest_round: Any = None
        self._stopwatch = Stopwatch()
        self._seconds = 0.0
        self._busy = 0.0
        self._device_waits = _Waits()
        self._hidden_waits = 0.0
        self._script_waits = 0.0

    @property
    def seconds(self) -> float:
        """Seconds that a step computed in the last lap that is complete; 0 if there is none."""
        return self._seconds if self.given is None else self.given

    @property
    def busy(self) -> float:
        """The seconds of a step, without hidden waits and the script's own collective calls.

        In those calls a rank waits for slower ranks, so they would conceal which rank is slow.
        """
        return self._busy if self.given is None else self.given

    def start(self, clock: int, device: torch.device) -> None:
        """Begin a lap. It should not include this optimizer's own work on messages."""
        self._stopwatch.start(clock, device)

    def stop(self, clock: int) -> None:
        self._stopwatch.stop(clock)
        for lap in self._stopwatch.take():
            computed, hidden = lap.computed, 0.0
            if self.computation is not None:
                computed = self.computation.add(lap)
                hidden = 0.0 if lap.is_exposed else self.computation.hidden_wait * lap.steps
            elsewhere = max(hidden, lap.in_script)
            self._script_waits += lap.in_script
            self._hidden_waits += elsewhere - lap.in_script
            self._seconds = computed / lap.steps
            self._busy = max(0.0, lap.computed - elsewhere) / lap.steps

    def plan_exposure(self, number: int) -> None:
        """Decide whether to expose the round of this number, which has just been launched."""
        self.is_exposure_due = self.computation is not None and self.computation.exposes(number)

    def note_exposure(self) -> None:
        """Take note that the running lap does not overlap messages with the script's work."""
        self.is_exposure_due = False
        if (lap := self._stopwatch.running) is not None:
            lap.is_exposed = True

    def waiting(self, device: torch.device) -> AbstractContextManager[None]:
        """Time how long the training stands still for the messages that the block waits for."""
        sums = [(lap.device, lap.waits) for lap in _running_laps()]
        if device.type == "cuda":
            sums.append((device, self._device_waits))
        return _adding_to(sums)

    def take_script_seconds(self) -> float:
        """Return the seconds spent in the script's own collective calls since the last call.

        ``take_idle_seconds`` does not count these seconds again.
        """
        seconds, self._script_waits = self._script_waits, 0.0
        return seconds

    def take_idle_seconds(self, device: torch.device, host_wait: float) -> float:
        """Return the time lost to waiting since the last call, given how long the host has blocked.

        A GPU may compute while the host waits, so there only the device's own waits count.
        """
        self._device_waits.read()
        seen = self._device_waits.seconds if device.type == "cuda" else host_wait
        seconds = seen + self._hidden_waits + self.take_script_seconds()
        self._device_waits.seconds = self._hidden_waits = 0.0
        return seconds
