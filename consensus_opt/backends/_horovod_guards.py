"""Wraps a script's own collective calls of Horovod, so that they cannot deadlock with ours.

This module does not import Horovod, because ``consensus-opt run`` needs it during that import.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import wraps
from inspect import signature
from itertools import count
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.gradients.coordinator import Call, in_scripts_call, unguarded
from consensus_opt.transports.pipeline import finish_rounds

BACKEND = "Horovod"
"""The ``backend`` of the transport that sends through Horovod."""
_OF_TENSORS = re.compile(
    r"(grouped_|sparse_)?(allreduce|allgather|broadcast|alltoall|reducescatter)(_async)?_?"
)
_OF_OBJECTS = ("barrier", "broadcast_object", "allgather_object")
_NUMBERS: defaultdict[int, Iterator[int]] = defaultdict(count)
"""For each process set, the numbers of the script's asynchronous calls without a name."""


def needs_guard(name: str) -> bool:
    """Tell whether this name of ``horovod.torch`` is a collective for :func:`guarded`."""
    return name in _OF_OBJECTS or _OF_TENSORS.fullmatch(name) is not None


def guarded(name: str, collective: Callable[..., Any]) -> Callable[..., Any]:
    """Return Horovod's collective of this name with its guards."""
    call = _beside_passes(collective)
    return call if name in _OF_OBJECTS else _beside_rounds(call)


def _beside_passes(collective: Callable[..., Any]) -> Callable[..., Any]:
    """A rank with fewer backward passes may wait for this call, while the others wait for it.

    All ranks start an asynchronous call, so that tells them too; one may synchronize it alone.
    """

    @wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        ranks = signature(collective).bind(*args, **kwargs).arguments.get("process_set")
        is_global = ranks is None or ranks.process_set_id == 0
        with in_scripts_call(Call.COLLECTIVE) if is_global else unguarded():
            return collective(*args, **kwargs)

    return call


def _beside_rounds(collective: Callable[..., Any]) -> Callable[..., Any]:
    """Horovod names an unnamed call by a count of all calls, also those of ``HorovodTransport``.

    A blocking call gets a fixed name, and an asynchronous one a number that only such calls
    advance. Those of a backward pass can have neither, nor can a newcomer of an elastic job know
    that number. So they wait for the round in flight, after which Horovod's count is the same.
    """
    is_async = "_async" in collective.__name__

    @wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = signature(collective).bind(*args, **kwargs)
        name, given = bound.arguments.get("name"), bound.args[0]
        if not is_async:
            bound.arguments["name"] = name or "unnamed"
        elif not name and os.environ.get("HOROVOD_ELASTIC") != "1":
            ranks = getattr(bound.arguments.get("process_set"), "process_set_id", 0)
            name = bound.arguments["name"] = f"unnamed {next(_NUMBERS[ranks])}"
        tensors = [given] if isinstance(given, Tensor) else given
        has_backward = torch.is_grad_enabled() and any(each.requires_grad for each in tensors)
        if not name if is_async else has_backward:
            finish_rounds(BACKEND)
        return collective(*bound.args, **bound.kwargs)

    return call
