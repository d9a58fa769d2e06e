"""Finds a worker that keeps the others waiting, from the step times in the records."""

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import replace

from consensus_opt.worker.log.telemetry import RoundRecord

_SLOW, _NOISE = 1.3, 0.005
"""A step is slow if it takes more than ``_SLOW`` times the fastest, plus ``_NOISE`` seconds."""
_MOSTLY, _ROUNDS = 10, 12
"""A straggler is the slowest worker in at least ``_MOSTLY`` of the last ``_ROUNDS`` records."""
_LEAST_COST = 1.0
"""A straggler is named only after it has cost the job this many seconds."""


class Stragglers:
    """Follows the records of one optimizer, for its log or for ``consensus-opt report``."""

    def __init__(self) -> None:
        self._latest: deque[int | None] = deque(maxlen=_ROUNDS)  # None for even step times
        self._costs = defaultdict[int, float](float)
        self._named: set[int] = set()

    @property
    def cost(self) -> float:
        """The seconds that the fastest worker has waited for the stragglers named so far."""
        return sum(self._costs[worker] for worker in self._named)

    def add(self, worker: int, ranks: float, fastest: float, slowest: float, steps: float) -> str:
        """Count some steps in which ``worker``, which has ``ranks`` ranks, was the slowest.

        ``fastest`` and ``slowest`` are seconds per step. The result is a warning when the worker
        first turns out to be a straggler, and empty otherwise.
        """
        is_late = slowest > _SLOW * fastest + _NOISE
        self._latest.append(worker if is_late else None)
        self._costs[worker] += is_late * steps * (slowest - fastest)
        is_certain = self._latest.count(worker) >= _MOSTLY and self._costs[worker] >= _LEAST_COST
        if worker in self._named or not (is_late and is_certain):
            return ""
        self._named.add(worker)
        name = f"Rank {worker}" if ranks == 1 else f"Worker {worker}"
        if ranks > 1:
            name += f" (ranks {worker * ranks:.0f} to {(worker + 1) * ranks - 1:.0f})"
        return (
            f"{name} is slow: it "
            f"computes a step in {slowest:.3g} s, and the fastest worker in {fastest:.3g} s. That "
            f"costs the job up to {1 - fastest / slowest:.0%} of its time. Look at that machine's "
            "other jobs, its clock rates and its data loader, and at the size of its batches."
        )


def with_step_times(record: RoundRecord, of_workers: Mapping[int, float]) -> RoundRecord:
    """Return the record with the extremes of these workers' step times."""
    return replace(
        record,
        fastest_step=min(of_workers.values(), default=None),
        slowest_step=max(of_workers.values(), default=None),
        slowest_rank=max(of_workers, key=of_workers.__getitem__, default=None),
    )
