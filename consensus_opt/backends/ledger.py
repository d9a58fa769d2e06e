"""Numbers the operations of our gloo groups, so that a watchdog can see who waits for whom."""

import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary


class Operation(NamedTuple):
    """An operation, which all its ranks know by the same group, kind and number.

    Attributes:
        kind: Operations of one kind are matched in their order.
        number: Its place in that order, from 1.
        ranks: The ranks of the job that take part.
        needs_all: Whether it cannot end on any rank before all have begun it.
        name: The collective call that the script has made; empty for our own messages.
    """

    group: str
    kind: str
    number: int
    ranks: Sequence[int]
    needs_all: bool = True
    name: str = ""


LEDGERS: WeakValueDictionary[str, Ledger] = WeakValueDictionary()
"""The ledgers of the transports that still exist, by the names of their groups."""
AWAITED: dict[int, Operation | None] = {}
"""What each thread is waiting for, by its identifier."""
_GROUPS = Counter[str]()


class Ledger:
    """Counts the operations that one transport has begun.

    All ranks must create their transports in the same order, so that the names of the groups agree.
    """

    def __init__(self, job_ranks: Sequence[int]) -> None:
        self.begun = Counter[str]()
        self._ranks = job_ranks
        members = f"{hash(tuple(job_ranks)):x}"
        _GROUPS[members] += 1
        self.group = f"transport {_GROUPS[members]} of {members}"
        LEDGERS[self.group] = self

    def collective(self, kind: str) -> Operation:
        """Count an operation whose result depends on all ranks."""
        return self._count(kind, self._ranks)

    def message(self, source: int, target: int) -> Operation:
        """Count a message that this rank sends or receives."""
        return self._count(f"{source} to {target}", (self._ranks[source], self._ranks[target]))

    def _count(self, kind: str, ranks: Sequence[int]) -> Operation:
        self.begun[kind] += 1
        return Operation(self.group, kind, self.begun[kind], ranks)


def restart() -> None:
    """Number the transports anew, as a process does that has just joined the job."""
    _GROUPS.clear()


@contextmanager
def awaiting(operation: Operation | None) -> Iterator[None]:
    """Surround this thread's wait for an operation; None stands for one without a number."""
    thread = threading.get_ident()
    outer = AWAITED.get(thread)
    AWAITED[thread] = operation
    try:
        yield
    finally:
        AWAITED[thread] = outer
        if outer is None:
            del AWAITED[thread]
