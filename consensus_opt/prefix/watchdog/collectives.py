"""Observes the collective calls that the script makes on each of its groups of ranks."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch.distributed as dist

from consensus_opt.backends import process_groups
from consensus_opt.backends.ledger import Operation, awaiting
from consensus_opt.patching import patched

HOROVOD = "Horovod"


class Calls(NamedTuple):
    """The ranks of a group, and the number of calls that this rank has begun on it."""

    ranks: Collection[int]
    begun: int


class ScriptCollectives:
    """Counts the script's collective calls on each group of ranks.

    For a process group, torch keeps the count itself. Horovod's calls are reported through
    :meth:`in_horovod`.
    """

    def __init__(self) -> None:
        self.of_horovod = Counter[tuple[int, ...]]()
        self._blocking = Counter[tuple[int, ...]]()
        self._is_in_horovod = False

    @contextmanager
    def in_horovod(self, ranks: Sequence[int], is_blocking: bool) -> Iterator[None]:
        """Surround a call of Horovod over these ranks.

        Horovod matches calls by their names, in any order. Counts still prove a wait: if this rank
        has made N blocking calls, a rank that has begun fewer than N calls cannot have begun all N.
        """
        if self._is_in_horovod:  # one of its functions calls another
            yield
            return
        members = tuple(ranks)
        awaited = None
        self.of_horovod[members] += 1
        if is_blocking:
            self._blocking[members] += 1
            number = self._blocking[members]
            awaited = Operation(HOROVOD, str(members), number, members, name="a call of Horovod")
        with patched(self, _is_in_horovod=True), awaiting(awaited):
            yield

    def after_join(self) -> None:
        """Count anew, because Horovod has answered calls for the ranks in ``hvd.join()``."""
        self.of_horovod.clear()
        self._blocking.clear()

    def counts(self) -> dict[str, Calls]:
        """Return the calls so far, with ``send`` and ``recv``, by the names of their groups."""
        of_horovod = list(self.of_horovod.items())
        found = {f"{HOROVOD} {ranks}": Calls(ranks, count) for ranks, count in of_horovod}
        for group, ranks in groups().items():
            if not process_groups.is_own(group):
                found[group.group_name] = Calls(ranks, sum(sequence_numbers(group).values()))
        return found


def groups() -> dict[Any, Collection[int]]:
    """Return the process groups of this rank, each with its ranks."""
    world: Any = dist.distributed_c10d._world
    known = list(world.pg_group_ranks.items())
    return {group: ranks for group, ranks in known if isinstance(group, dist.ProcessGroup)}


def sequence_numbers(group: Any) -> dict[str, int]:
    """Return the number of calls so far, by the names of a group's backends."""
    numbers = {}
    for backend in map(group._get_backend, group._device_types):
        with suppress(RuntimeError):  # torch's backend for MPI keeps no count
            numbers[backend.name()] = backend._get_sequence_number_for_group()
    return numbers
