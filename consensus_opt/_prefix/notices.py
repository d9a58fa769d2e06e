"""How ``consensus-opt run`` tells the user what it does, and why a rank is waiting."""

from __future__ import annotations

import logging
import threading
import time
from functools import cache
from typing import NamedTuple
from weakref import ref

from consensus_opt._advice import DIVERGING_RANKS
from consensus_opt._log import LOG, write
from consensus_opt.backends import launcher
from consensus_opt.rounds.guard import Guard

NOTICE_SECONDS = 60
"""After this time at the latest, a rank says for what it is waiting."""


class Place(NamedTuple):
    """The rank of this process, and the number of ranks in its job."""

    rank: int
    size: int


def place() -> Place:
    """Return this process's place according to a running backend, or else to the launcher."""
    launch = launcher.place()
    of_backends = list(launcher.running_backends().values())
    if of_backends:
        return Place(*of_backends[0])
    if launch is not None:
        return Place(launch.rank, launch.size)
    return Place(rank=0, size=1)


def say_on_rank_0(text: str) -> None:
    """Print a notice once for the whole job."""
    if place().rank == 0:
        say(text)


@cache
def say(text: str) -> None:
    """Write a line once, and past all handlers, because trainers mute the logs of most ranks."""
    if LOG.isEnabledFor(logging.WARNING):
        write(f"consensus_opt: {text}")


def explain_long_wait(guard: Guard, timeout: float) -> None:
    """Name the likely cause if a collective call under this guard lasts long.

    The error at the timeout would come too late: the rank that waits in the script's own call has
    begun earlier, so it fails first, and the launcher then kills this one.
    """
    seconds = min(NOTICE_SECONDS, timeout / 2)
    text = (
        f"Rank {place().rank} has waited {seconds:g} s for the other ranks in step(). That is "
        "harmless while a whole model crosses a slow link, or while a rank evaluates or saves "
        f"alone. {DIVERGING_RANKS}."
    )
    threading.Thread(target=_watch, args=(ref(guard), seconds, text), daemon=True).start()


def _watch(guard: ref[Guard], seconds: float, text: str) -> None:
    while guard() is not None:
        since = getattr(guard(), "held_since", None)
        if since is not None and time.monotonic() - since > seconds:
            say(text)
            return
        time.sleep(seconds / 10)
