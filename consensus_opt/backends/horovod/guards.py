"""Wraps a script's own collective calls of Horovod, so that they cannot deadlock with ours.

This module does not import Horovod, because ``consensus-opt run`` needs it during that import.
"""

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from inspect import signature
from itertools import count
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.gradients import tickets
from consensus_opt.backends.gradients.coordinator import (
    Call,
    coordinators,
    in_scripts_call,
    unguarded,
)
from consensus_opt.transports.pipeline import finish_rounds

BACKEND = "Horovod"
"""The ``backend`` of the transport that sends through Horovod."""
_OF_TENSORS = re.compile(
    r"(grouped_|sparse_)?(allreduce|allgather|broadcast|alltoall|reducescatter)(_async)?_?"
)
_OF_OBJECTS = ("barrier", "broadcast_object", "allgather_object")
_NUMBERS: defaultdict[int, Iterator[int]] = defaultdict(count)
"""For each process set, the numbers of the script's asynchronous calls without a name."""
_LONGEST_PAUSE = 1e-3
_PATIENCE = 0.02
"""The seconds after which a waiting rank asks again whether the others need it."""


def needs_guard(name: str) -> bool:
    """Tell whether this name of ``horovod.torch`` is a collective for :func:`guarded`."""
    return name in _OF_OBJECTS or _OF_TENSORS.fullmatch(name) is not None


def guarded(
    name: str, collective: Callable[..., Any], has_handles: bool = False
) -> Callable[..., Any]:
    """Return Horovod's collective of this name with its guards.

    ``has_handles`` says that :class:`Handles` sees all of the script's waits. A collective of
    tensors then need not be announced to the other ranks.
    """
    if name in _OF_OBJECTS:
        return _beside_passes(collective)
    if has_handles and all(each.can_be_called for each in coordinators()):
        return _beside_rounds(collective)
    return _beside_rounds(_beside_passes(collective))


class Handles:
    """Tracks the script's running collectives, which the ranks may start many steps apart.

    A rank that has skipped ``backward()`` may wait for such a collective, while the others wait for
    its gradients. So while it waits, it answers their negotiations. Horovod's blocking calls have
    handles too.
    """

    def __init__(self) -> None:
        self._tickets: dict[int, int] = {}
        self._next_answer = 0.0

    def start(self, collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        arguments = signature(collective).bind(*args, **kwargs).arguments
        handle = collective(*args, **kwargs)
        if _is_global(arguments) and isinstance(handle, int):  # a sparse one is made of two others
            self._tickets[handle] = tickets.draw(arguments.get("name") or "")
            self._next_answer = time.monotonic() + _PATIENCE
        return handle

    def wait(self, handle: int, poll: Callable[[int], bool]) -> None:
        """Return when Horovod's ``synchronize`` would no longer block on one of these handles."""
        pause = 1e-5
        while handle in self._tickets and not poll(handle):
            self.answer(Call.WAIT, handle)
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)

    def answer(self, call: Call, handle: int) -> None:
        """Tell the ranks that wait for this one's gradients that it needs this collective first."""
        if handle in self._tickets and time.monotonic() > self._next_answer:
            for coordinator in coordinators():
                coordinator.answer(call, self._tickets[handle])
            self._next_answer = time.monotonic() + _PATIENCE

    def forget(self, handle: int) -> None:
        self._tickets.pop(handle, None)


def _is_global(arguments: Mapping[str, Any]) -> bool:
    ranks = arguments.get("process_set")
    return ranks is None or bool(ranks.process_set_id == 0)


def _beside_passes(collective: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a collective so that a rank tells the coordinators when it enters the call.

    Otherwise a rank with fewer backward passes could wait in the collective, while the others wait
    for its gradients. An asynchronous collective is announced when it starts, because all ranks
    start it, whereas one rank may synchronize it alone.
    """

    @wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        is_global = _is_global(signature(collective).bind(*args, **kwargs).arguments)
        with in_scripts_call(Call.COLLECTIVE) if is_global else unguarded():
            return collective(*args, **kwargs)

    return call


def _beside_rounds(collective: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a collective so that it matches on all ranks while a round runs in the background.

    Horovod names an unnamed call by a count of all calls, including those of ``HorovodTransport``,
    which a background round advances at different times on each rank. So a blocking call gets a
    fixed name, and an asynchronous call gets a number that only such calls advance.

    Neither works for the call that autograd makes in the backward pass of a collective, and a new
    member of an elastic job cannot know the number. In these cases the round in flight is finished
    first, after which Horovod's count is the same on all ranks.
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
