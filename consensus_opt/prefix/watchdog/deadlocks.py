"""Proves a deadlock, from what the ranks wait for and from what they have begun.

Some ranks are in a deadlock if each of them waits only for operations that another one of them has
not begun. None can then be the first to go on. So it does not matter how slow a link or any other
rank is, or at which moments the ranks were looked at.
"""

from collections.abc import Mapping
from typing import NamedTuple

from consensus_opt.backends.ledger import Operation


class Standstill(NamedTuple):
    """What a rank that makes no progress tells the others.

    Attributes:
        place: The line of the script at which the rank stands.
        awaited: The operations that its training thread and its background rounds wait for. It is
            empty unless the operation of each of those threads is known.
        begun: By group and kind, an upper bound on the numbers of the operations that the rank has
            begun.
    """

    place: str
    awaited: list[Operation]
    begun: dict[str, dict[str, int]]


def find_deadlock(standstills: Mapping[int, Standstill]) -> dict[int, Standstill]:
    """Return those of these ranks that can never go on."""
    stuck = {rank: standstill for rank, standstill in standstills.items() if standstill.awaited}
    while free := [rank for rank in stuck if _may_go_on(rank, stuck)]:
        for rank in free:
            del stuck[rank]
    return stuck


def _may_go_on(rank: int, stuck: Mapping[int, Standstill]) -> bool:
    for operation in stuck[rank].awaited:
        peers = set(operation.ranks) - {rank}
        absent = {peer for peer in peers & stuck.keys() if _stays_away(stuck[peer], operation)}
        if not absent or not (operation.needs_all or absent == peers):
            return True
    return False


def _stays_away(peer: Standstill, operation: Operation) -> bool:
    """Tell whether a rank has not begun an operation, or waits in another call in its place."""
    if operation.group not in peer.begun:
        return False
    if peer.begun[operation.group].get(operation.kind, 0) < operation.number:
        return True
    return any(
        _position(other) == _position(operation) and other.name != operation.name
        for other in peer.awaited
    )


def _position(operation: Operation) -> tuple[str, str, int]:
    return operation.group, operation.kind, operation.number
