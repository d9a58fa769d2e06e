"""How ``replica_size`` divides the ranks of a job into workers, under every backend."""

from collections import Counter
from typing import Literal

from consensus_opt.advice import advice
from consensus_opt.backends.launcher import local_size
from consensus_opt.errors import integer
from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

ReplicaSize = int | Literal["node"] | None


def ranks_per_worker(given: object, world: int, spelling: str = "replica_size={}") -> int:
    """Return the number of consecutive ranks that are one worker.

    ``given`` is the user's ``replica_size``: a number, "node" for the ranks of a node, or None for
    1. Errors give their advice in the form of ``spelling``, with ``{}`` for the value.
    """
    by_node = spelling.replace("{}", '"node"')
    if given is None:
        return 1
    if given != "node":
        size = integer(given, "replica_size", f"{spelling.replace('{}', '8')} or {by_node}")
    elif not (size := 1 if world == 1 else local_size() or 0):
        raise ValueError(
            'replica_size is "node", and the launcher reports no single number of ranks per node; '
            f"start equally many on each node, and write {spelling.replace('{}', '8')} for 8"
        )
    if world % size:
        divisors = ", ".join(str(each) for each in range(1, world + 1) if world % each == 0)
        how = advice(f"write {by_node}", "give --replica-size one of these, or leave it out")
        raise ValueError(
            f"replica_size is {size}{' (the ranks of this node)' * (given == 'node')}, and the job "
            f"has {world} ranks; it must divide that number: {divisors}; start equally many ranks "
            f"on each node, and {how}"
        )
    return size


def divide(world: Transport, given: object, local_rank: int) -> list[list[int]]:
    """Return the ranks of each worker, wherever the launcher has placed them; collective."""
    seen = Counter[float]()
    nodes = []
    for (each,) in gather_numbers(world, [local_rank]).tolist():
        nodes.append(seen[each])  # the k-th rank with this local rank is on node k
        seen[each] += 1
    if given == "node" and len(seen) > 1:
        given = len(seen)
        sizes = sorted(set(Counter(nodes).values()))
        if len(sizes) > 1:
            raise ValueError(
                f'replica_size is "node", and nodes have different numbers of ranks, {sizes}; '
                "start equally many on each node, or write a number that divides all of these"
            )
    size = ranks_per_worker(given, world.size)
    by_node = sorted(range(world.size), key=nodes.__getitem__)
    return [by_node[first : first + size] for first in range(0, world.size, size)]
