"""The calls of ``Rounds`` that have nothing to do unless workers come and go (contract C16)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

from consensus_opt.transports.transport import Transport

Result = TypeVar("Result")
Undo = Callable[[], Callable[[], object]]
"""Is called before a collective call, and returns what takes that call back."""


class FixedWorkers:
    """What an ordinary job does; the rounds of an elastic job override each of these."""

    def find_transport(self, timeout: float | None, replica_size: int | None) -> Transport | None:
        """Return a transport, where the rounds find the other workers themselves."""
        return None

    def loop(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> Iterator[int]:
        """Yield the clock until it is ``stop``; an elastic job admits newcomers in between."""
        while optimizer.clock < stop:
            yield optimizer.clock

    def atomically(self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        """Run a collective call; an elastic job undoes and repeats one in which a worker died."""
        return call()

    @property
    def is_left_out(self) -> bool:
        """Whether the others train without this worker, which must not write over their files."""
        return False
