"""The block of ``optimizer.join()``, in which workers may have different numbers of batches."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from consensus_opt.errors import EndOfDataError
from consensus_opt.rounds.plan import is_due
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.streaming.parts import is_awaited
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.worker import Worker

_JOIN_MODES = ("continue", "stop")
_OPEN = threading.local()
"""Its attribute ``block`` tells whether this thread is inside of ``join()``."""


@contextmanager
def joined(worker: Worker, uneven: str, answer_others: Callable[[], None]) -> Iterator[None]:
    """Run the script's loop, and then take part in the calls of workers that have more data."""
    if uneven not in _JOIN_MODES:
        raise ValueError(
            f"uneven is {uneven!r}; it must be one of {_JOIN_MODES}; write "
            "optimizer.join('continue') to go on without the workers that have run out of data"
        )
    if getattr(_OPEN, "block", False):
        raise RuntimeError(
            "join() was entered inside 'with optimizer.join():'; write one block around the "
            "whole loop. With several optimizers a rank without data would not know whose "
            "round is next: give all ranks equally many batches, "
            "DistributedSampler(dataset, drop_last=True)"
        )
    if not isinstance(worker, Rounds) and worker.context.transport.size > 1:
        raise RuntimeError(
            "join() lets a worker without data take part in rounds, and "
            f"{worker.context.method.name} has none; write 'with ddp_model.join():', or give all "
            "ranks equally many batches"
        )
    worker.collectives.check(Call.ENDED)
    _OPEN.block = True
    worker.configure(join=uneven)
    try:
        with suppress(EndOfDataError):
            yield
            answer_others()
    finally:
        _OPEN.block = False
        worker.configure(join=None)


def stop_with_others(worker: Rounds) -> None:
    """Before a step with a round, raise ``EndOfDataError`` if a worker has no more data."""
    if not (is_due(worker.context, worker.state) or is_awaited(worker.context, worker.state)):
        return
    with worker.context.guard.hold():
        agreed = worker.checks.before_call(Call.ASK)
    ended = list(agreed.ended)
    if ended:
        raise EndOfDataError(
            f"ranks {ended} have run out of data before step {worker.state.clock + 1}, and "
            "join('stop') ends the loop on all ranks"
        )
