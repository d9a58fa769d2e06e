"""Reads from torch's flight recorder which collective calls a rank has begun, and waits for.

A group's sequence number also counts ``send`` and ``recv``, so it differs between ranks that have
made the same progress. The recorder has the numbers by which collectives are matched.
"""

import json
import linecache
import re
import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from consensus_opt.backends import process_groups
from consensus_opt.backends.ledger import Operation
from consensus_opt.prefix.watchdog.collectives import (
    HOROVOD,
    ScriptCollectives,
    groups,
    sequence_numbers,
)

_NEEDS_ALL = re.compile("barrier|(all_reduce|all_gather|reduce_scatter).*")
_MAY_NEED_SOME = re.compile("broadcast|reduce|gather|scatter|all_to_all.*")
_OWN_RECORDERS = {"gloo": "_dump_fr_trace_json", "nccl": "_dump_nccl_trace_json"}
"""For each backend that records its own calls, the function that dumps the record.

The name "nccl" stands for torch's earlier backend for NCCL.

A hook of torch records every other backend under its name, such as "nccl2" for today's NCCL.
"""


def begun(calls: ScriptCollectives) -> dict[str, dict[str, int]]:
    """Return, by group and kind, an upper bound on the collectives that this rank has begun.

    The bound is exact, unless the flight recorder has dropped the group's last collective.
    """
    bounds = {
        backend: _bound(backend) for backend in _backends(groups()).difference(_OWN_RECORDERS)
    }
    found = {}
    for group in groups():
        of_hook = {backend: bounds[backend] for backend in _backends([group]) & bounds.keys()}
        found[group.group_name] = sequence_numbers(group) | of_hook
    for operation in _recorded():
        if operation.kind in found.get(operation.group, ()):
            found[operation.group][operation.kind] = operation.number
    found = {name: numbers for name, numbers in found.items() if numbers}
    of_horovod = list(calls.of_horovod.items())
    return {**found, HOROVOD: {str(ranks): count for ranks, count in of_horovod}}


def awaited(frame: FrameType | None) -> Operation | None:
    """Return torch's collective in which a thread blocks, given its innermost frame.

    Return None if that is unknown, as in a wait for a handle or a GPU, or in ``send`` and ``recv``.
    """
    if frame is None or frame.f_globals is not vars(dist.distributed_c10d):
        return None
    function = frame.f_code.co_name
    needs_all = bool(_NEEDS_ALL.fullmatch(function))
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
    if line.strip() != "work.wait()" or not (needs_all or _MAY_NEED_SOME.fullmatch(function)):
        return None
    group: Any = frame.f_locals["group"] or dist.group.WORLD
    ranks = groups().get(group)
    recorded = [operation for operation in _recorded() if operation.group == group.group_name]
    if ranks is None or not recorded:
        return None
    name = "" if process_groups.is_own(group) else recorded[-1].name
    return recorded[-1]._replace(ranks=list(ranks), needs_all=needs_all, name=name)


def _recorded() -> list[Operation]:
    """Return the latest collectives in their order, without their ranks."""
    entries = [entry for backend in _backends(groups()) for entry in _entries(backend)]
    found = []
    for entry in sorted(entries, key=lambda entry: entry["time_created_ns"]):
        if not entry["is_p2p"]:
            group, _ = entry["process_group"]
            backend, _, name = entry["profiling_name"].partition(":")
            found.append(Operation(group, backend, entry["collective_seq_id"], (), name=name))
    return found


def _backends(of_groups: Iterable[Any]) -> set[str]:
    """Return the names of these groups' backends."""
    return {
        group._get_backend(device).name() for group in of_groups for device in group._device_types
    }


def _bound(backend: str) -> int:
    """Return the most collectives that a group may have begun, if the hook's recorder shows none.

    The group's sequence number does not tell, because the hook counts by itself.
    """
    entries = _entries(backend)
    has_dropped = any(entry["record_id"] > 0 for entry in entries[:1])
    return sys.maxsize if has_dropped else 0


def _entries(backend: str) -> list[dict[str, Any]]:
    """Return what the recorder of a backend holds, with the oldest entry first."""
    name = _OWN_RECORDERS.get(backend, "_dump_fr_trace_json")
    options = {} if backend in _OWN_RECORDERS else {"backend": backend}
    try:
        dump = getattr(torch._C._distributed_c10d, name)(**options)
    except AttributeError, TypeError:  # this build of torch has no such recorder
        return []
    return list(json.loads(dump).get("entries", ()))
