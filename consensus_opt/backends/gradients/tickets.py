"""Counts the script's collectives by name, as Horovod matches them.

A ticket stands for the n-th collective of some name. From the ticket of another rank, this one
can tell whether it has started the collective for which that rank waits.
"""

import zlib
from collections import Counter

_MOST = 1 << 31
"""A ticket holds a hash of 32 bits and a smaller number than this, so that it fits into int64."""
_STARTED = Counter[int]()


def draw(name: str) -> int:
    """Count a collective that this rank starts, and return its ticket."""
    key = zlib.crc32(name.encode())
    _STARTED[key] += 1
    return key * _MOST + _STARTED[key]


def is_drawn(ticket: int) -> bool:
    """Tell whether this rank has started the collective with this ticket."""
    key, number = divmod(ticket, _MOST)
    return _STARTED[key] >= number


def restart() -> None:
    """Count anew after ``hvd.join()``, in which some ranks have left collectives out."""
    _STARTED.clear()
