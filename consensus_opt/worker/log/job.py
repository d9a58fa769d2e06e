"""Describes a job to the log in plain values, which need no optimizer."""

import math
from collections.abc import Callable
from typing import NamedTuple

from consensus_opt.methods import Method
from consensus_opt.transports.transport import Transport


class JobDescription(NamedTuple):
    """A job, as one of its processes sees it.

    Attributes:
        backend: The name of the backend between the workers.
        ranks_per_node: The number of ranks in a worker that hold the same parameters.
        ranks_per_worker: The number of all ranks in a worker, over all of its shards.
        rank: The number of this process, counted worker by worker; None for stacked workers.
        is_rank_0: Whether this is the first rank of the first worker.
        own_ranks: The ranks of the job that make up this worker, if there are several.
    """

    method: Method
    backend: str
    workers: int
    ranks_per_node: int
    ranks_per_worker: int
    rank: int | None
    is_rank_0: bool
    total_steps: int | None
    own_ranks: frozenset[int] = frozenset()

    @classmethod
    def of(
        cls, method: Method, transport: Transport, shards: Transport, total_steps: int | None = None
    ) -> JobDescription:
        """Describe the job that these transports connect, without communicating."""
        *inside, across = transport.levels()
        ranks_per_node = math.prod(level.size for level in inside)
        rank = 0
        for level in across, *inside, shards:
            rank = rank * level.size + level.rank
        own = (getattr(level, "job_ranks", ())[: level.size] for level in (*inside, shards))
        return cls(
            method=method,
            backend=across.backend or type(across).__name__,
            workers=transport.size,
            ranks_per_node=ranks_per_node,
            ranks_per_worker=ranks_per_node * shards.size,
            rank=None if transport.batch else rank,
            is_rank_0=rank == 0,
            total_steps=total_steps,
            own_ranks=frozenset().union(*own),
        )


def one_worker_warning(job: JobDescription, spell: Callable[[str, object], str]) -> str | None:
    """Return a warning if several ranks form a single worker, which has nobody to average with.

    ``spell(name, value)`` returns how the user sets an option.
    """
    ranks = job.ranks_per_worker
    if job.workers > 1 or ranks == 1:
        return None
    smaller = max(size for size in range(1, ranks) if ranks % size == 0)
    return (
        f"all {ranks} ranks are one worker, so there are no rounds, and {job.method.name} "
        "does nothing: gradients are averaged in every step. Start more nodes, or make several "
        f"workers of these ranks, as with {spell('replica_size', smaller)}"
    )
