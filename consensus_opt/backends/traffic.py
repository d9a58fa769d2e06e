"""Counts the bytes that this process sends, by the ranks of the job among which they travel.

Each backend counts where it starts an operation, so no message depends on its sender to be counted.
"""

import threading
from collections import Counter
from collections.abc import Iterable

from torch import Tensor

_SENT = Counter[frozenset[int]]()
_LOCK = threading.Lock()


def count(ranks: Iterable[int], size: int) -> None:
    """Count ``size`` bytes that this rank sends in a group with these ranks of the job.

    Empty ``ranks`` stand for a group that has one rank of each worker.
    """
    with _LOCK:
        _SENT[frozenset(ranks)] += size


def broadcast_bytes(tensor: Tensor, after_source: int, ranks: int) -> int:
    """Return what a rank sends in a broadcast: down a binomial tree, or on GPUs along a ring."""
    place = after_source % ranks
    copies = sum(place < 1 << level < ranks - place for level in range(ranks.bit_length()))
    return tensor.nbytes * (min(1, copies) if tensor.is_cuda else copies)


def take(worker: frozenset[int], ranks_per_worker: int) -> int:
    """Return the bytes that have left the ``worker`` of this rank since the last call.

    Each rank of the worker is assumed to send as much to its counterparts. A ring through several
    of the worker's ranks leaves the worker only once.
    """
    with _LOCK:
        sent = _SENT.copy()
        _SENT.clear()
    return sum(
        size * ranks_per_worker // max(1, len(ranks & worker))
        for ranks, size in sent.items()
        if not (ranks and ranks <= worker)
    )
