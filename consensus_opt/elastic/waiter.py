"""Makes torch's blocking calls interruptible, by running them in another thread.

A store's client waits for ever for a host that has lost power, and gloo waits until its timeout
for the rest of a message whose sender died.
"""

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

from consensus_opt.errors import PeerError


class Interrupted(PeerError):
    """A call to the store or to other members did not complete; the job can recover."""


class Waiter:
    """Runs calls in a daemon thread, for one caller at a time; the first failure closes it.

    Attributes:
        reason: Why it was closed; empty while it is open.
        thread: Ends after ``close``, as soon as its last call has returned.
    """

    def __init__(self) -> None:
        self.reason = ""
        self._calls: SimpleQueue[Callable[[], Any] | None] = SimpleQueue()
        self._results: SimpleQueue[Any] = SimpleQueue()
        self.thread = threading.Thread(target=self._serve, name="consensus-opt waiter", daemon=True)
        self.thread.start()

    def run[Result](self, call: Callable[[], Result], seconds: float) -> Result:
        """Return the call's result; raise ``Interrupted`` if it fails, is late, or is closed."""
        if not self.reason:
            self._calls.put(call)
            try:
                result: Result = self._results.get(timeout=seconds)
            except Empty:
                self.close(f"no answer within {seconds:g} s")
        if self.reason:
            raise Interrupted(self.reason)
        return result

    def close(self, reason: str) -> None:
        """Interrupt the caller, from any thread."""
        self.reason = self.reason or reason
        self._calls.put(None)
        self._results.put(None)

    def _serve(self) -> None:
        try:
            while call := self._calls.get():
                self._results.put(call())
        except Exception as error:  # its traceback would keep connections open: pass on the text
            self.close(f"{type(error).__name__}: {error}".splitlines()[0])
