"""Workers with different numbers of batches: ``optimizer.join()``.

A rank that has run out of data shadows the others' collective calls with its current model, until
no rank has data. DistributedDataParallel's ``join()`` does the same with zero gradients.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from consensus_opt.errors import EndOfDataError
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.rounds._agreement.handshake import Call
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.plan import is_due
from consensus_opt.rounds.streaming.parts import is_awaited

MODES = ("continue", "stop")
_OPEN = threading.local()
"""Whether this thread is in a ``block`` of ``join()``."""


@contextmanager
def joined(rounds: Keeper, uneven: str) -> Iterator[None]:
    """Set the join policy for the duration of the block. See ``ConsensusOptimizer.join``."""
    if uneven not in MODES:
        raise ValueError(
            f"uneven is {uneven!r}; it must be one of {MODES}; write optimizer.join('continue')"
            " to go on without the workers that have run out of data"
        )
    if getattr(_OPEN, "block", False):
        raise RuntimeError(
            "join() was entered inside 'with optimizer.join():'; write one block around the whole "
            "loop. With several optimizers a rank without data would not know whose round is next: "
            "give all ranks equally many batches, DistributedSampler(dataset, drop_last=True)"
        )
    if rounds.context.method.keeps_workers_identical and rounds.context.transport.size > 1:
        raise RuntimeError(
            "join() lets a worker without data take part in rounds, and quantized_gradients() has "
            "none; write 'with ddp_model.join():', or give all ranks equally many batches"
        )
    rounds.workers.check(Call.ENDED)
    _OPEN.block = True
    rounds.configure(join=uneven)
    try:
        with suppress(EndOfDataError):
            yield
    finally:
        _OPEN.block = False
        rounds.configure(join=None)


def answer_others(rounds: Keeper, mean: MeanModel) -> None:
    """Shadow the collective calls of workers with more data, until all have finished."""
    call = None
    while rounds.context.transport.size > 1 and call not in (Call.ENDED, Call.ASK):
        call = rounds.answer()
        mean.answer(call)


def stop_with_others(rounds: Keeper) -> None:
    """Before a step with a round, raise ``EndOfDataError`` if a worker has no more data."""
    if not (is_due(rounds.context, rounds.state) or is_awaited(rounds.context, rounds.state)):
        return
    with rounds.context.guard.hold():
        ended = list(rounds.checks.before_call(Call.ASK).ended)
    if ended:
        raise EndOfDataError(
            f"ranks {ended} have run out of data before step {rounds.state.clock + 1}, and "
            "join('stop') ends the loop on all ranks"
        )
