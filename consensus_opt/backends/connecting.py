"""Opens connections in the middle of a job, and notices a rank that fails meanwhile.

Ranks that connect wait for each other in a store, which cannot tell that one of them has died. The
connections that they have already can.
"""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from enum import IntEnum

from consensus_opt.backends import threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.errors import PeerError
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_POLL_SECONDS = 0.5
_GRACE_SECONDS = 60.0
"""A connection has a timeout of its own, which fails only if the store is stopped."""


class _State(IntEnum):
    """How far a rank has come; that of the job is the lowest."""

    FAILED = 0
    CONNECTING = 1
    CONNECTED = 2


def connect_beside[Result](
    transports: Sequence[BackendTransport], connect: Callable[[], Result]
) -> Result:
    """Call ``connect`` in another thread, while the ranks keep in touch; collective.

    ``transports`` are the levels of an open transport, which together reach the ranks that connect.
    ``connect`` must not use them. A ``PeerError`` is raised as in any other call of theirs.
    """
    state = _lowest(transports, _State.CONNECTING)  # no thread begins to wait for a dead rank
    outcome = threads.start(connect, "consensus-opt connect")
    deadline = time.monotonic() + transports[-1].timeout + _GRACE_SECONDS
    while state == _State.CONNECTING:
        wait([outcome], _POLL_SECONDS)
        state = _lowest(transports, _state(outcome, deadline))
    if state == _State.CONNECTED or (outcome.done() and outcome.exception()):
        return outcome.result()
    raise PeerError(
        "all ranks answer, but they could not open a new connection; another rank's log may have "
        "the reason, or else the job's store does not answer"
    )


def _state[Result](outcome: Future[Result], deadline: float) -> _State:
    if not outcome.done():
        return _State.CONNECTING if time.monotonic() < deadline else _State.FAILED
    return _State.CONNECTED if outcome.exception() is None else _State.FAILED


def _lowest(transports: Sequence[BackendTransport], state: _State) -> _State:
    for each in transports:
        state = _State(int(gather_numbers(each, [state]).min()))
    return state
