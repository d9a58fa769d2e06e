"""Lets a rank find out whether all ranks of its node have done something, such as a load.

The others do not know of the question, and cannot be made to wait for one in every step. So each
rank counts its collective calls in a word of shared memory, which takes no message. Only a rank
that asks reads the words of the others, and waits until they have entered the same call.
"""

import mmap
import os
import tempfile
import time
from contextlib import ExitStack, suppress

from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, gather_texts
from consensus_opt.transports.transport import Transport

_SHARED_MEMORY = "/dev/shm"
_WORD_BYTES = 8
_MAX_CALLS = 1 << 32
"""More calls than any job makes between two restarts of the count."""
_PAUSE = 0.001
"""Seconds between two looks at a rank that has not arrived."""


class CallCounter:
    """Each rank's word holds twice the number of its call, plus 1 if it asks in that call."""

    def __init__(self, node: Transport, memory: mmap.mmap) -> None:
        self._node = node
        self._words = memoryview(memory).cast("q")
        self._calls = 0

    def enter(self, asks: bool = False) -> None:
        """Enter the next call, without waiting."""
        self._calls += 1
        self._words[self._node.rank] = 2 * self._calls + asks

    def do_all_ask(self) -> bool:
        """Enter the next call, and tell whether all ranks ask in it.

        If so, they have to meet in a collective call, or one could move on before all have looked.

        Raises:
            PeerError: If a rank does not enter the call within the timeout.
        """
        self.enter(asks=True)
        timeout = getattr(self._node, "timeout", TIMEOUT)
        deadline = time.monotonic() + timeout
        while late := [r for r, word in enumerate(self._words) if word < 2 * self._calls]:
            if time.monotonic() > deadline:
                raise PeerError(
                    f"the ranks {late} of this node have not reached the optimizer's next call "
                    f"within {timeout:g} s after a load; look at their logs, and call step() on "
                    "all ranks of a node"
                )
            time.sleep(_PAUSE)
        return set(self._words) == {2 * self._calls + 1}

    def restart(self) -> None:
        """Count on from a common number, on all ranks, after they have made different calls."""
        self._calls += _MAX_CALLS - self._calls % _MAX_CALLS


def call_counter(node: Transport) -> CallCounter | None:
    """Return a call counter of these ranks, or None if they share no memory; collective."""
    memory = None
    with ExitStack() as stack:
        path = ""
        if node.rank == 0:
            with suppress(OSError):
                made = stack.enter_context(tempfile.NamedTemporaryFile(dir=_SHARED_MEMORY))
                os.write(made.fileno(), bytes(node.size * _WORD_BYTES))
                path = made.name
        path = gather_texts(node, path)[0]
        with suppress(OSError), open(path, "r+b") as file:
            memory = mmap.mmap(file.fileno(), 0)
        is_shared = gather_numbers(node, [memory is not None]).all()
    return CallCounter(node, memory) if is_shared and memory is not None else None
