"""The ranks that have left torch's default group, so that nobody waits for them in the store.

The store cannot tell that a rank has ended. The lifelines can, and they report here.
"""

import os
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from consensus_opt.errors import PeerError

_DIST: Any = dist
GONE: WeakKeyDictionary[Any, set[int]] = WeakKeyDictionary()
"""For each default group whose ranks all have lifelines, those that have ended or are lost."""
_SHORTEST_PAUSE = 0.001
_LONGEST_PAUSE = 0.2
_PROBE_SECONDS = 3.0
_PROBE_TAG = 2**31 - 2
"""No message has this tag."""


def polling(ranks: Sequence[int]) -> Iterator[float]:
    """Yield the seconds waited so far, each time that the caller should look into the store.

    Raises:
        PeerError: If one of these ranks had left the job before the caller's last look.
    """
    begun = time.monotonic()
    next_probe = _PROBE_SECONDS
    while True:
        waited = time.monotonic() - begun
        gone = among(ranks)
        if not gone and waited > next_probe:
            gone = _disconnected(ranks)
            next_probe = waited + _PROBE_SECONDS
        yield waited
        if gone:
            raise peer_error(ranks, gone)
        time.sleep(min(_SHORTEST_PAUSE + waited / 10, _LONGEST_PAUSE))


def among(ranks: Sequence[int]) -> list[int]:
    """Return those of these ranks that are known to have left the job."""
    world = dist.group.WORLD
    gone = None if world is None else GONE.get(world)
    return [rank for rank in ranks if rank in gone] if gone else []


def peer_error(ranks: Sequence[int], gone: Sequence[int]) -> PeerError:
    """Return the error of a rank that has waited for ``ranks``, of which some are ``gone``."""
    return PeerError(describe(gone), tuple(map(ranks.index, gone)))


def describe(gone: Sequence[int]) -> str:
    """Say that these ranks will not come."""
    return (
        f"rank {', '.join(map(str, gone))} has ended or is lost, and rank {dist.get_rank()} waits "
        "for it to open a new connection; look at the log of that rank, and restart the job"
    )


def awaited_by(thread: int) -> list[int]:
    """Return the ranks that have left, and with which a thread is creating a process group."""
    innermost = sys._current_frames().get(thread)
    for frame, _ in traceback.walk_stack(innermost) if innermost else ():
        is_of_torch = frame.f_globals is vars(dist.distributed_c10d)
        if is_of_torch and frame.f_code.co_name == "_new_group_with_tag":
            return among(frame.f_locals.get("ranks") or ())
    return []


def _disconnected(ranks: Sequence[int]) -> list[int]:
    """Return the ranks to which the default group's gloo has lost its connection.

    That finds a rank that has ended before its first optimizer, and so has no lifeline. gloo
    refuses to begin a receive from it, and a receive that nobody waits for has no effect.
    """
    world: Any = dist.group.WORLD
    cpu = torch.device("cpu")
    if world is None or world in GONE or cpu not in world._device_types:
        return []
    backend = world._get_backend(cpu)
    connects_lazily = "TORCH_GLOO_LAZY_INIT" in os.environ  # a receive would wait for its peer
    if connects_lazily or not isinstance(backend, _DIST.ProcessGroupGloo):
        return []
    found = []
    for rank in sorted(set(ranks) - {world.rank()}):
        try:
            backend.recv([torch.empty(1, device=cpu)], rank, _PROBE_TAG)
        except RuntimeError:
            found.append(rank)
    return found
