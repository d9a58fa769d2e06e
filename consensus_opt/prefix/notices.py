"""How ``consensus-opt run`` tells the user what it does, and why a rank is waiting."""

import logging
import time
from functools import cache, partial
from typing import NamedTuple

from consensus_opt.advice import DIVERGING_RANKS
from consensus_opt.backends import launcher, threads
from consensus_opt.errors import TIMEOUT
from consensus_opt.log import LOG, write
from consensus_opt.transports import Transport
from consensus_opt.worker.guard import Guard
from consensus_opt.worker.log.run_log import RunLog

NOTICE_SECONDS = 60
"""After this time at the latest, a rank says for what it is waiting."""
_LOGGED_OPTIMIZERS = 2
_TOPICS: dict[str, str] = {}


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


def say_on_rank_0(text: str, topic: str | None = None) -> None:
    """Print a notice once for the whole job.

    Of notices with the same ``topic``, only the first is printed.
    """
    if place().rank == 0:
        say(text if topic is None else _TOPICS.setdefault(topic, text))


@cache
def say(text: str) -> None:
    """Write a line once.

    It bypasses the logging handlers, because trainers mute most ranks' logs.
    """
    if LOG.isEnabledFor(logging.WARNING):
        write(f"consensus_opt: {text}")


class Logs:
    """Keeps a script with many optimizers in a row from printing the start line of each."""

    def __init__(self) -> None:
        self._in_training = 0

    def begin_training(self) -> None:
        """Count the optimizers from zero again: a framework logs each training anyway."""
        self._in_training = 0

    def add(self, log: RunLog) -> None:
        """Let only the first few optimizers announce themselves; the summary covers all."""
        self._in_training += 1
        log.is_muted = self._in_training > _LOGGED_OPTIMIZERS


def explain_long_wait(guard: Guard, transport: Transport) -> None:
    """Name the likely cause if a collective call under this guard lasts long.

    The error at the timeout would come too late. A rank that waits in one of the script's own
    calls has begun to wait earlier, so it fails first, and the launcher then kills this rank.
    """
    seconds = _seconds_until_notice(transport)
    text = (
        f"Rank {place().rank} has waited {seconds:g} s for the other ranks in step(). A rank may "
        "have been stopped, or may evaluate or save alone, or a whole model may be crossing a slow "
        f"link. A lost machine gets a line of its own. {DIVERGING_RANKS}."
    )
    threads.repeat(partial(_say_if_held, seconds, text), guard, seconds / 10, "consensus-opt waits")


def explain_wait_for_gradients(owner: object, log: RunLog, transport: Transport) -> None:
    """Name the likely cause if identical workers wait long for each other's gradients.

    The watch lasts for as long as ``owner`` lives.
    """
    seconds = _seconds_until_notice(transport)
    text = (
        f"Rank {place().rank} has waited {seconds:g} s for the other ranks' gradients. A rank may "
        "have been stopped, or may evaluate or save alone, or the link may be very slow. A lost "
        "machine gets a line of its own."
    )

    def say_if_waiting(_: object) -> None:
        since = log.waits_since
        if since is not None and time.monotonic() - since > seconds:
            say(text)

    threads.repeat(say_if_waiting, owner, seconds / 10, "consensus-opt waits")


def _seconds_until_notice(transport: Transport) -> float:
    timeout: float = getattr(transport.levels()[-1], "timeout", TIMEOUT)
    return min(NOTICE_SECONDS, timeout / 2)


def _say_if_held(seconds: float, text: str, guard: Guard) -> None:
    since = guard.held_since
    if since is not None and time.monotonic() - since > seconds:
        say(text)
