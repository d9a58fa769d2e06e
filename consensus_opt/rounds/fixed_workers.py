"""How ``Rounds`` runs collective calls: directly, unless workers come and go (contract C16)."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from consensus_opt.transports.transport import Transport
from consensus_opt.worker.handshake import Call

Undo = Callable[[], Callable[[], object]]
"""Is called before a collective call, and returns what takes that call back."""


class FixedWorkers:
    """The workers of an ordinary job. ``elastic.workers.ElasticWorkers`` is their counterpart."""

    @property
    def is_left_out(self) -> bool:
        """Whether the others train without this worker, which must not overwrite their files."""
        return False

    def find_transport(self, timeout: float | None, replica_size: Any) -> Transport | None:
        """Return a transport, or None to use the backend that runs in this process."""
        return None

    def check(self, what: Transport | Call) -> None:
        """Raise if these workers cannot use a transport, take a ``STEP``, or outlast ``ENDED``."""

    def loop(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> Iterator[int]:
        """Yield the clock until it is ``stop``; an elastic job admits newcomers in between."""
        while optimizer.clock < stop:
            yield optimizer.clock

    def run_round(self, run: Callable[[], Call], clock: int, background: bool) -> Call:
        """Run or launch a round; an elastic job rolls it back and repeats it after a failure."""
        return run()

    def after_payload(self) -> None:
        """Run last in the thread of a streamed round; an elastic job sends its vote here."""

    def commit(self, wait: Callable[[], None], background: bool) -> None:
        """Wait for a round's messages; an elastic job then votes on whether the round counts."""
        wait()

    def applying(self, transport: Transport) -> AbstractContextManager[object]:
        """Return the block in which a committed round is written to the parameters."""
        return nullcontext()

    def atomically[Result](self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        """Run another collective call; an elastic job undoes and repeats it after a failure."""
        return call()

    def save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        """Write a file or folder; return its path, which differs for a node that left its job."""
        self.atomically(lambda: write(path))
        return path
