"""The streams, events and graphs of the simulated GPU, with CUDA's rules for a capture."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from weakref import ref

import torch

DEVICE = torch.device("cuda", 3)


class CaptureError(RuntimeError):
    """What CUDA forbids around a capture, or what a replay would leave out."""


class Timeline:
    """A simulated time, and how many operations of each timeline are known to be complete.

    Attributes:
        graph: The capture that a stream has joined, or in which an event was recorded.
    """

    graph: Graph | None = None

    def __init__(self) -> None:
        self.time = 0.0
        self.known = Counter[Timeline]()

    def follow(self, other: Timeline) -> None:
        self.time = max(self.time, other.time)
        for timeline, number in other.known.items() - self.known.items():
            self.known[timeline] = max(self.known[timeline], number)


class Host(Timeline):
    """A host thread. As in CUDA, it begins on GPU 0 and on the default stream."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.device_index = 0
        self.streams: dict[int, Stream] = {}
        self.downloads = Counter[Timeline]()


class Stream(Timeline):
    """``torch.cuda.Stream``."""

    def __init__(self, gpu: Any, device: Any = DEVICE, **_: Any) -> None:
        super().__init__()
        self._gpu = gpu
        self.device = device

    def wait_stream(self, other: Timeline) -> None:
        self._wait(other)

    def wait_event(self, event: Timeline) -> None:
        self._wait(event)

    def _wait(self, other: Timeline) -> None:
        if other.graph not in (None, self._gpu.graph):
            raise CaptureError("a stream waits for an event of a capture that has ended")
        if self.graph and not other.graph:
            raise CaptureError("a captured stream waits for work outside of the capture")
        if other.graph:
            other.graph.join(self)
        self.follow(other)

    def record_event(self, event: Event | None = None) -> Event:
        return (event or Event(self._gpu)).record(self)

    def query(self) -> bool:
        check_capture(self._gpu, "a query", self)
        return self.time <= self._gpu.host.time

    def synchronize(self) -> None:
        self._gpu.wait_for(self)


class Event(Stream):
    """``torch.cuda.Event``."""

    def record(self, stream: Stream | None = None) -> Event:
        stream = stream or self._gpu.current_stream()
        self.graph = stream.graph
        self.follow(stream)
        self.follow(self._gpu.host)
        return self

    def elapsed_time(self, end: Event) -> float:
        check_capture(self._gpu, "the timing", self, end)
        return 1000 * (end.time - self.time)


class _Access(NamedTuple):
    """A captured kernel's use of memory. ``storage()`` returns None once that has been freed."""

    storage: Callable[[], Any]
    span: range
    is_write: bool


class Graph:
    """``torch.cuda.CUDAGraph``. A capture runs on the clocks, and a replay takes as long again.

    Args:
        gpu: The simulated GPU.
        mode: torch's ``capture_error_mode``; "global" restricts the other threads too.

    Attributes:
        host: The thread that captures.
    """

    def __init__(self, gpu: Any, mode: str = "thread_local") -> None:
        self._gpu = gpu
        self.mode = mode
        self.host = gpu.host
        self._streams: set[Stream] = set()
        self._accesses: dict[_Access, str] = {}  # with the line that allocated
        self._seconds = 0.0
        self._calls = 0

    @contextmanager
    def capture(self) -> Iterator[None]:
        """``torch.cuda.graph``; threads that have been started run meanwhile."""
        gpu = self._gpu
        origin = Stream(self._gpu)
        gpu.synchronize()
        origin.follow(gpu.host)
        begun = origin.time
        log = gpu.log.copy()
        self.join(origin)
        gpu.graph = self
        try:
            with torch.cuda.stream(origin):
                gpu.run_threads()
                yield
            if any(origin.known[each] < each.known[each] for each in self._streams):
                raise CaptureError("a captured stream is not joined again")
        finally:
            gpu.graph = None
            for stream in self._streams:
                stream.graph = None
        self._seconds = origin.time - begun
        self._calls = sum(n for (_, kind, _), n in (gpu.log - log).items() if kind == "NCCL call")
        gpu.host.follow(origin)
        gpu.allocator.complete.follow(origin)

    def join(self, stream: Stream) -> None:
        stream.graph = self
        self._streams.add(stream)

    def note(self, storage: Any, span: range, is_write: bool) -> None:
        """Record an access for the replays.

        The graph keeps memory alive only if it was allocated during the capture.
        """
        if storage.made is not None:
            is_own = storage.made.graph is self
            held = (lambda: storage) if is_own else ref(storage)
            self._accesses[_Access(held, span, is_write)] = storage.made.line

    def replay(self) -> None:
        """Run as one kernel on the current stream, and without any Python of the package."""
        gpu = self._gpu
        gpu.count("NCCL call", self._calls)
        gpu.run(self._seconds)
        for (held, span, is_write), line in self._accesses.items():
            storage = held()
            if storage is None:
                gpu.races.add(f"{line} is freed before a replay")
            else:
                gpu.access(gpu.current_stream(DEVICE), storage, span, is_write)


def check_capture(gpu: Any, call: str, *timelines: Timeline) -> None:
    """Raise if a capture forbids this call of the host, on these streams or events."""
    if any(each.graph for each in timelines):
        raise CaptureError(f"{call} of captured work")
    if gpu.graph and (gpu.graph.host is gpu.host or gpu.graph.mode == "global"):
        raise CaptureError(f"{call} in the {gpu.host.name} thread during a capture")
