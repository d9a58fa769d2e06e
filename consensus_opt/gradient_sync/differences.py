"""The messages in which ranks compare their checksums, and what a table of them shows.

A message is a row of integers. It has a checksum for each parameter if a check is under way, and
ends with a header. The ranks of a worker merge their rows, so that only one crosses the link.
"""

from collections.abc import Mapping, Sequence
from statistics import mode
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from consensus_opt.gradient_sync.checksums import ABSENT
from consensus_opt.worker.log.run_log import Difference

type Rows = NDArray[np.int64]

_MIXED = 1
"""Stands for the checksum of a parameter that differs between the ranks of one worker."""


class Header(NamedTuple):
    """The end of a message.

    Attributes:
        step: The current step. A rank that has joined lags behind the others.
        has_loaded: Whether something was loaded since the last message.
        has_checksums: Whether the message has its checksums, which a GPU may deliver later.
        timed: For ``auto()``, the number of the latest pass that all of the ranks have timed.
        computing: The microseconds for which the slowest rank has computed in that pass.
        waiting: The fewest microseconds that any of the ranks has waited in that pass. Longer waits
            include waiting for slower ranks, and not only for the link.
        busy: The microseconds for which the slowest of the ranks has computed in a recent step.
    """

    step: int
    has_loaded: bool
    has_checksums: bool
    timed: int = 0
    computing: int = 0
    waiting: int = 0
    busy: int = 0

    @classmethod
    def of(cls, rows: Rows) -> Header:
        """Merge the headers of several messages."""
        columns = rows[:, -len(cls._fields) :].T
        steps, loaded, complete, timed, computing, waiting, busy = columns
        return cls(
            step=int(steps.max()),
            has_loaded=bool(loaded.any()),
            has_checksums=bool(complete.all()),
            timed=int(timed.min()),
            computing=int(computing.max()),
            waiting=int(waiting.min()),
            busy=int(busy.max()),
        )


def message(checksums: Sequence[int] | Rows, header: Header) -> Rows:
    """Return what one rank sends in a comparison."""
    return np.array([*checksums, *header], dtype=np.int64)


def merge_shards(rows: Rows) -> Rows:
    """Merge the messages of ranks that hold different parts of the parameters."""
    odd_factors = np.arange(1, 2 * len(rows), 2, dtype=np.int64)
    return message(odd_factors @ _checksums(rows), Header.of(rows))


def merge_replicas(rows: Rows) -> Rows:
    """Merge the messages of ranks that should hold the same values."""
    return message(_common(_checksums(rows)), Header.of(rows))


def find_difference(rows: Rows, names: Mapping[int, str]) -> Difference | None:
    """Compare the workers' messages; ``names`` are by column, and in the order of the model."""
    header = Header.of(rows)
    if not header.has_checksums:
        return None
    checksums = _checksums(rows)
    common = _common(checksums)
    differing = [column for column in names if common[column] == _MIXED]
    if not differing:
        return None
    text = (
        f"The check in step {header.step} found that {_name_workers(checksums[:, differing])}. "
        f"That concerns {len(differing)} of {len(names)} parameters, and the first is "
        f"{names[differing[0]]!r}."
    )
    return Difference(header.step, text)


def _checksums(rows: Rows) -> Rows:
    return rows[:, : -len(Header._fields)]


def _common(checksums: Rows) -> Rows:
    """Return for each column the checksum of all rows that have one, or else ``_MIXED``."""
    is_present = checksums != ABSENT
    first = checksums[is_present.argmax(0), np.arange(checksums.shape[1])]
    differs = is_present & (checksums != first)
    return np.where(differs.any(0), _MIXED, first)


def _name_workers(checksums: Rows) -> str:
    """Say which workers differ from the majority, and whose ranks differ from each other."""
    odd: set[int] = set()
    compared: set[int] = set()
    for column in checksums.T.tolist():
        found = {worker: own for worker, own in enumerate(column) if own not in (ABSENT, _MIXED)}
        usual = mode(found.values()) if found else None
        odd.update(worker for worker, own in found.items() if own != usual)
        compared.update(found)
    mixed = set(np.nonzero(checksums == _MIXED)[0].tolist())
    clauses = []
    if odd:
        verb = "differs" if len(odd) == 1 else "differ"
        others = f"worker {min(compared - odd)}" if compared - odd else "each other"
        clauses.append(f"{_listed(odd)} {verb} from {others}")
    if mixed:
        clauses.append(f"the ranks inside {_listed(mixed)} differ from each other")
    return ", and that ".join(clauses)


def _listed(workers: set[int]) -> str:
    noun = "worker" if len(workers) == 1 else "workers"
    return f"{noun} {', '.join(map(str, sorted(workers)))}"
