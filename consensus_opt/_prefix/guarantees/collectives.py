"""Counts the collective calls that the script makes on each of its groups of ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.compiler import is_dynamo_compiling

from consensus_opt.backends import process_groups
from consensus_opt.patching import patched, wrap

_TRANSFERS = (
    "broadcast",
    "reduce",
    "all_gather",
    "all_gather_into_tensor",
    "reduce_scatter",
    "reduce_scatter_tensor",
)
"""With these, ranks share the work of an update. An all-reduce gives each rank the whole result."""
_Note = Callable[[list[Any], Collection[int]], None]


class Calls(NamedTuple):
    """The ranks of a group, and the number of calls that this rank has begun on it."""

    ranks: Collection[int]
    begun: int


class ScriptCollectives:
    """torch counts the calls on a process group itself; those of Horovod are reported here.

    Attributes:
        is_in_horovod: Whether the script waits in a call of Horovod.
    """

    def __init__(self) -> None:
        self.is_in_horovod = False
        self._of_horovod = Counter[tuple[int, ...]]()

    @contextmanager
    def in_horovod(self, ranks: Sequence[int] = ()) -> Iterator[None]:
        """Surround a call of Horovod over these ranks; without any, a wait for an earlier one."""
        if ranks:
            self._of_horovod[tuple(ranks)] += 1
        with patched(self, is_in_horovod=True):
            yield

    def counts(self) -> dict[str, Calls]:
        """Return the calls so far, under names that are the same on all ranks of a group."""
        of_horovod = list(self._of_horovod.items())
        found = {f"Horovod {ranks}": Calls(ranks, count) for ranks, count in of_horovod}
        world: Any = dist.distributed_c10d._world
        for group, ranks in list(world.pg_group_ranks.items()):
            if isinstance(group, dist.ProcessGroup) and not process_groups.is_own(group):
                found[group.group_name] = Calls(ranks, _count(group))
        return found


def _count(group: Any) -> int:
    total = 0
    for device in group._device_types:
        with suppress(RuntimeError):  # torch's backend for MPI keeps no count
            total += group._get_backend(device)._get_sequence_number_for_group()
    return total


def report_transfers(note: _Note) -> None:
    """Call ``note`` with the arguments and the ranks of each such call on a group of the script."""
    for name in _TRANSFERS:
        wrap(dist, name, partial(_report, note))


def _report(note: _Note, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if not is_dynamo_compiling():
        arguments = [*args, *kwargs.values()]
        groups = (each for each in arguments if isinstance(each, dist.ProcessGroup))
        group: Any = next(groups, dist.group.WORLD)
        ranks = dist.distributed_c10d._world.pg_group_ranks.get(group)
        if ranks is not None and not process_groups.is_own(group):
            note(arguments, ranks)
    return original(*args, **kwargs)
