"""Observes the collective calls that the script makes on each of its groups of ranks.

A group's sequence number also counts ``send`` and ``recv``, so it differs between ranks that have
made the same progress. torch's flight recorder has the numbers by which collectives are matched.
"""

from __future__ import annotations

import json
import linecache
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.compiler import is_dynamo_compiling

from consensus_opt.backends import process_groups
from consensus_opt.backends.ledger import Operation, awaiting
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
_NEEDS_ALL = re.compile("barrier|(all_reduce|all_gather|reduce_scatter).*")
_MAY_NEED_SOME = re.compile("broadcast|reduce|gather|scatter|all_to_all.*")
_RECORDERS = ("_dump_fr_trace_json", "_dump_nccl_trace_json")
"""Those of gloo, which older releases of torch lack, and of NCCL."""
_HOROVOD = "Horovod"
_Note = Callable[[list[Any], Collection[int]], None]


class Calls(NamedTuple):
    """The ranks of a group, and the number of calls that this rank has begun on it."""

    ranks: Collection[int]
    begun: int


class ScriptCollectives:
    """torch counts the calls on a process group itself; those of Horovod are reported here."""

    def __init__(self) -> None:
        self._of_horovod = Counter[tuple[int, ...]]()
        self._blocking = Counter[tuple[int, ...]]()
        self._is_in_horovod = False

    @contextmanager
    def in_horovod(self, ranks: Sequence[int], is_blocking: bool) -> Iterator[None]:
        """Surround a call of Horovod over these ranks.

        Horovod matches calls by their names, in any order. But a rank that has begun fewer calls
        than this one has blocked in cannot have begun all of those.
        """
        if self._is_in_horovod:  # one of its functions calls another
            yield
            return
        members = tuple(ranks)
        awaited = None
        self._of_horovod[members] += 1
        if is_blocking:
            self._blocking[members] += 1
            number = self._blocking[members]
            awaited = Operation(_HOROVOD, str(members), number, members, name="a call of Horovod")
        with patched(self, _is_in_horovod=True), awaiting(awaited):
            yield

    def after_join(self) -> None:
        """Count anew, because Horovod has answered calls for the ranks in ``hvd.join()``."""
        self._of_horovod.clear()
        self._blocking.clear()

    def counts(self) -> dict[str, Calls]:
        """Return the calls so far, with ``send`` and ``recv``, by the names of their groups."""
        of_horovod = list(self._of_horovod.items())
        found = {f"{_HOROVOD} {ranks}": Calls(ranks, count) for ranks, count in of_horovod}
        for group, ranks in _groups().items():
            if not process_groups.is_own(group):
                found[group.group_name] = Calls(ranks, sum(_sequence_numbers(group).values()))
        return found

    def begun(self) -> dict[str, dict[str, int]]:
        """Return by group and kind a number that no collective which this rank has begun exceeds.

        It is exact, unless the flight recorder has dropped the group's last collective since.
        """
        found = {group.group_name: _sequence_numbers(group) for group in _groups()}
        for each in _recorded():
            if each.kind in found.get(each.group, ()):
                found[each.group][each.kind] = each.number
        found = {name: numbers for name, numbers in found.items() if numbers}
        of_horovod = list(self._of_horovod.items())
        return {**found, _HOROVOD: {str(ranks): count for ranks, count in of_horovod}}

    def awaited(self, frame: FrameType | None) -> Operation | None:
        """Return torch's collective in which a thread blocks, given its innermost frame.

        That is not known of a wait for a handle or for a GPU, and of ``send`` and ``recv``.
        """
        if frame is None or frame.f_globals is not vars(dist.distributed_c10d):
            return None
        function = frame.f_code.co_name
        needs_all = bool(_NEEDS_ALL.fullmatch(function))
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
        if line.strip() != "work.wait()" or not (needs_all or _MAY_NEED_SOME.fullmatch(function)):
            return None
        group: Any = frame.f_locals["group"] or dist.group.WORLD
        ranks = _groups().get(group)
        recorded = [each for each in _recorded() if each.group == group.group_name]
        if ranks is None or not recorded:
            return None
        name = "" if process_groups.is_own(group) else recorded[-1].name
        return recorded[-1]._replace(ranks=list(ranks), needs_all=needs_all, name=name)


def _groups() -> dict[Any, Collection[int]]:
    """Return the process groups of this rank, each with its ranks."""
    world: Any = dist.distributed_c10d._world
    known = list(world.pg_group_ranks.items())
    return {group: ranks for group, ranks in known if isinstance(group, dist.ProcessGroup)}


def _sequence_numbers(group: Any) -> dict[str, int]:
    """Return the number of calls so far, by the names of a group's backends."""
    numbers = {}
    for backend in map(group._get_backend, group._device_types):
        with suppress(RuntimeError):  # torch's backend for MPI keeps no count
            numbers[backend.name()] = backend._get_sequence_number_for_group()
    return numbers


def _recorded() -> list[Operation]:
    """Return the latest collectives in their order, without their ranks."""
    module = torch._C._distributed_c10d
    dumps = [getattr(module, name)() for name in _RECORDERS if hasattr(module, name)]
    entries = [each for dump in dumps for each in json.loads(dump).get("entries", ())]
    found = []
    for each in sorted(entries, key=lambda each: each["time_created_ns"]):
        if not each["is_p2p"]:
            group, _ = each["process_group"]
            backend, _, name = each["profiling_name"].partition(":")
            found.append(Operation(group, backend, each["collective_seq_id"], (), name=name))
    return found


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
