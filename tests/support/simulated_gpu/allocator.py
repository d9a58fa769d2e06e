"""The rule of torch's caching allocator, for the simulated GPU.

A freed block goes at once to the next tensor of the stream that has allocated it. Only the streams
that were given to ``record_stream`` hold it back, for the work that they have at that moment.
"""

from collections import Counter, defaultdict
from typing import Any, NamedTuple
from weakref import finalize

from tests.support.simulated_gpu.streams import DEVICE, Graph, Stream, Timeline


class Allocation(NamedTuple):
    """Where a block was allocated, and the streams that have been recorded for it."""

    stream: Stream
    line: str
    recorded: set[Stream]
    graph: Graph | None


class _FreedBlock(NamedTuple):
    """The line that allocated a block, and each stream's last kernel that may still use it."""

    line: str
    uses: Counter[Timeline]


class Allocator:
    """Adds a race to the GPU's if a block may be reused while another stream has work on it.

    Attributes:
        complete: The timeline of all work that any host thread has waited for.
    """

    def __init__(self, gpu: Any) -> None:
        self._gpu = gpu
        self.complete = Timeline()
        self._freed = defaultdict[Stream, list[_FreedBlock]](list)

    def allocate(self, storage: Any, line: str) -> None:
        """Take a block on the current stream, whose queued kernels may still use it."""
        stream = self._gpu.current_stream(DEVICE)
        self.reuse(stream)
        storage.made = Allocation(stream, line, set(), stream.graph)
        finalizer = finalize(storage, self._free, storage.made, storage.latest)
        finalizer.atexit = False
        storage.latest[stream] = stream.known[stream]
        storage.accesses[stream][range(1 << 62), True] = stream.known[stream]

    def _free(self, made: Allocation, latest: dict[Stream, int]) -> None:
        held_for = [each.known for each in (self.complete, made.stream, *made.recorded)]
        uses = {s: n for s, n in latest.items() if all(known[s] < n for known in held_for)}
        if uses:
            self._freed[made.stream].append(_FreedBlock(made.line, Counter(uses)))
            gpu = self._gpu
            if gpu.host.name != "training" and gpu.current_stream(DEVICE) is not made.stream:
                self.reuse(made.stream)  # its own thread goes on meanwhile

    def reuse(self, stream: Stream) -> None:
        """Treat the freed blocks of a stream as reused, and report those that are still in use.

        This runs before every kernel, because the script may have allocated memory for it.
        """
        for line, uses in self._freed.pop(stream, ()):
            if uses - (stream.known | self.complete.known):
                self._gpu.races.add(f"{line} is freed early")
