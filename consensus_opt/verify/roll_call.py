"""Finds the ranks that have died or hang, while the others are blocked in a backend.

A thread of each rank watches a store. When any rank calls the roll, all ranks that still run write
how far they have come, and all read the answers. So they agree on the result even if the store's
host ends afterwards.
"""

import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from consensus_opt.patching import wrap
from consensus_opt.transports import Transport

_CALL = "call"
_POLL_SECONDS = 0.1
_MOST_SECONDS = 2.0
"""The time in which the ranks have to answer."""
_LAST_RANK_SECONDS = 0.5
"""The time that is left for the last missing answer. After SIGTERM, mpirun waits only a second."""


class RollCall:
    """One rank's part in a roll call. Without a store, it finds no rank absent or behind.

    Attributes:
        progress: Counts the points of the current check that this rank has passed.
    """

    def __init__(self, store: Any = None, rank: int = 0, size: int = 1) -> None:
        self.progress = 0
        self._store = store
        self._rank = rank
        self._size = size
        self._answers: dict[int, int] = {}
        self._open_waits = 0
        self._is_called = False
        self._is_closed = False
        self._thread = threading.Thread(target=self._listen, daemon=True)
        if store is not None:
            wrap(Transport, "waiting", self._count_wait)
            self._thread.start()

    def call(self) -> None:
        """Ask all ranks, unless another one has done so."""
        self._is_called = True
        if self._store is not None:
            self._thread.join(2 * _MOST_SECONDS)  # a client blocks forever if its server is stopped

    def close(self) -> None:
        """Stop watching the store, before its host shuts it down."""
        self._is_closed = True
        if self._store is not None:
            self._thread.join(_MOST_SECONDS)

    @property
    def absent(self) -> list[int]:
        """The ranks that have not answered.

        If the store itself has not answered, that is rank 0, whose node hosts the store.
        """
        if self._store is None:
            return []
        if not self._answers:
            return [0] if self._rank else []
        return [rank for rank in range(self._size) if rank not in self._answers]

    @property
    def behind(self) -> list[int]:
        """The ranks that have made the least progress, unless all have made the same."""
        least = min(self._answers.values(), default=0)
        ranks = [rank for rank, progress in sorted(self._answers.items()) if progress == least]
        return ranks if len(ranks) < len(self._answers) else []

    @contextmanager
    def _count_wait(self, original: Callable[..., Any], transport: Transport) -> Iterator[None]:
        self._open_waits += 1
        try:
            with original(transport):
                yield
        finally:
            self._open_waits -= 1

    def _listen(self) -> None:
        with suppress(RuntimeError):
            while not (self._is_called or self._store.check([_CALL])):
                if self._is_closed:
                    return
                time.sleep(_POLL_SECONDS)
            self._store.set(_CALL, "")
            # Of two ranks at the same point, the one that waits for a message has come further.
            self._store.set(str(self._rank), str(2 * self.progress + (self._open_waits > 0)))
            self._read_answers()
            time.sleep(2 * _POLL_SECONDS)  # the others read them before this process ends

    def _read_answers(self) -> None:
        deadline = time.monotonic() + _MOST_SECONDS
        while len(self._answers) < self._size and time.monotonic() < deadline:
            new = [rank for rank in range(self._size) if rank not in self._answers]
            new = [rank for rank in new if self._store.check([str(rank)])]
            self._answers = self._answers | {rank: int(self._store.get(str(rank))) for rank in new}
            if len(self._answers) == self._size - 1:
                deadline = min(deadline, time.monotonic() + _LAST_RANK_SECONDS)
            time.sleep(_POLL_SECONDS / 2)


@contextmanager
def on_sigterm(action: Callable[[], None]) -> Iterator[None]:
    """Return a block in which SIGTERM calls ``action`` in another thread.

    A signal handler would not do, because Python runs none while the main thread waits in a
    backend.
    """
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def watch() -> None:
        with reader:
            while number := reader.recv(1):
                if number[0] == signal.SIGTERM:
                    action()

    threading.Thread(target=watch, daemon=True).start()
    descriptor = signal.set_wakeup_fd(writer.fileno())
    handler = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler or signal.SIG_DFL)
        signal.set_wakeup_fd(descriptor)
        writer.close()
