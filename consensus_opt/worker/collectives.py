"""How a worker runs collective calls: directly, unless workers come and go (contract C16)."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.handshake import Call

Undo = Callable[[], Callable[[], object]]
"""A function that runs before a collective call, and returns a function that undoes the call."""


class Collectives:
    """Runs the collective calls of a job whose workers are fixed.

    An elastic job, which nodes can leave and join, uses the subclass in ``elastic/collectives.py``.
    """

    @property
    def is_left_out(self) -> bool:
        """Whether the others train without this worker, which must not overwrite their files."""
        return False

    def find_transport(self, timeout: float | None, replica_size: ReplicaSize) -> Transport | None:
        """Return a transport, or None to use the backend that runs in this process."""
        return None

    def check(self, what: Transport | Call) -> None:
        """Raise if the job cannot use this transport, or cannot make this call now."""

    def loop(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> Iterator[int]:
        """Yield the clock until it is ``stop``; an elastic job admits newcomers in between."""
        while optimizer.clock < stop:
            yield optimizer.clock

    def atomically[Result](self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        """Run a collective call; an elastic job undoes and repeats it after a failure."""
        return call()

    def save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        """Write a file or folder; return its path, which differs for a node that left its job."""
        self.atomically(lambda: write(path))
        return path
