"""The state that a worker has under any method."""

from dataclasses import dataclass


@dataclass(frozen=True, eq=False, kw_only=True)
class State:
    """What a checkpoint holds of one worker. It is immutable, so a copy of it stays valid.

    Attributes:
        clock: The number of calls of ``step()`` so far. All schedules are counted in it.
        rounds: The number of rounds so far. Identical workers make no rounds of their own, and
            count on only if an earlier method of the job had some.
        peak_lr: The largest learning rate of any round. Schedules follow it, also after a change of
            the method.
        workers: The number of workers, once it is known.
        worker: This worker's rank among them.
        moved: The positions in the optimizer of the parameters that trained since the last round.
    """

    clock: int = 0
    rounds: int = 0
    peak_lr: float = 0.0
    workers: int | None = None
    worker: int | None = None
    moved: frozenset[int] = frozenset()
