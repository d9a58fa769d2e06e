"""The loop of ``optimizer.steps()``, in which a slow worker may skip steps.

With ``by_time`` all workers still reach each round at the same clock (the count of steps): a
straggler gets there by skipping steps. So methods, schedules and checkpoints need no special
handling.
"""

import time
from collections import deque
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any

import torch
from torch.optim.lr_scheduler import ChainedScheduler

from consensus_opt.errors import integer, positive
from consensus_opt.optimizer.views import Workers
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.worker.worker import Worker

_NO_SKIP_SHARE = 0.9
"""A worker with time for this share of the steps skips none: identical nodes vary that much."""


def steps(
    optimizer: Any,
    stop: int,
    stateful: Sequence[Any],
    by_time: bool | float,
    every: int | None,
) -> Iterator[int]:
    """Check the arguments of ``ConsensusOptimizer.steps``, and return its iterator."""
    stop = integer(stop, "stop", "optimizer.steps(epochs * len(loader), scheduler)", minimum=0)
    every = stop if every is None else integer(every, "every", "every=100")
    for item in stateful:
        if not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
            raise TypeError(
                f"steps() was given a {type(item).__name__}, and takes objects with state_dict() "
                "and load_state_dict(); write optimizer.steps(total_steps, scheduler, scaler)"
            )
    worker: Worker = optimizer._worker
    clocks = worker.collectives.loop(optimizer, stop, stateful)
    if by_time is not False:
        example = "by_time=True, or seconds"
        seconds = None if by_time is True else positive(by_time, "by_time", example)
        timing = worker.context.method.timing
        if worker.context.method.round_trip > 1:
            raise ValueError(
                "by_time lets slow workers skip steps between rounds, and with round_trip a round "
                "is in flight in every step; write local_sgd(period=16), or leave by_time out"
            )
        if getattr(timing, "period", 4) < 4:
            raise ValueError(
                "by_time lets slow workers skip steps between rounds, and the method has "
                f"{timing}; the period must be at least 4; write local_sgd(period=16) or diloco()"
            )
        clocks = _ByTime(optimizer, stateful, seconds, stop, every).loop(clocks)
    optimizer.expect_steps(stop)
    return clocks


def _epoch(scheduler: object) -> Any:
    """Return how often a scheduler has stepped; None for other objects."""
    if isinstance(scheduler, ChainedScheduler):  # it has no last_epoch of its own
        return _epoch(scheduler._schedulers[0])
    return getattr(scheduler, "last_epoch", None)


class _ByTime:
    """Measures this worker's steps, and skips those for which a period has no time."""

    def __init__(
        self, optimizer: Any, stateful: Sequence[Any], seconds: float | None, stop: int, every: int
    ) -> None:
        self._workers: Workers = optimizer.workers
        self._seconds = seconds
        self._stop = stop
        self._every = every
        # For each scheduler: the steps in which the script has advanced it, minus the steps in
        # which it has not. A scheduler with a positive balance is advanced in skipped steps too.
        self._schedulers = {each: 0 for each in stateful if _epoch(each) is not None}
        self._durations: deque[float] = deque(maxlen=15)
        self._skipped: set[int] = set()
        self._end = 0

    def loop(self, clocks: Iterator[int]) -> Iterator[int]:
        """Yield the steps that this worker takes."""
        timer = self._workers.context.timer
        planned_for = self._workers.rounds
        timer.given = 0.0
        try:
            for clock in clocks:
                rounds = self._workers.rounds
                if rounds is None:  # the job has changed to identical workers, which skip no step
                    yield clock
                    continue
                if clock >= self._end or rounds is not planned_for:
                    planned_for = rounds
                    self._plan(rounds, clock)
                if clock in self._skipped:
                    self._skip()
                else:
                    yield from self._timed_step(rounds, clock)
                    timer.given = median(self._durations or [0.0])
        finally:
            timer.given = None

    def _timed_step(self, rounds: Rounds, clock: int) -> Iterator[int]:
        before = rounds.state
        begun = time.perf_counter()
        epochs = {scheduler: _epoch(scheduler) for scheduler in self._schedulers}
        yield clock
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.current_stream().synchronize()
        after = rounds.state
        if (before.rounds, before.period.last_round) == (after.rounds, after.period.last_round):
            self._durations.append(time.perf_counter() - begun)
        if after.clock > clock:
            for scheduler, epoch in epochs.items():
                self._schedulers[scheduler] += 1 if _epoch(scheduler) > epoch else -1

    def _skip(self) -> None:
        self._workers.own.advance_clock()
        for scheduler, balance in self._schedulers.items():
            if balance > 0:
                scheduler.step()

    def _plan(self, rounds: Rounds, clock: int) -> None:
        """Choose the steps to skip before the next round, spread evenly over the skippable ones."""
        context = rounds.context
        period = rounds.state.period
        method = context.method
        every = self._every
        due = method.timing.next_round(period.last_round, period.agreed_lr, context.total_steps)
        end = min(due, self._stop)
        self._end = end
        common = {clock, period.last_round + method.delay - 1, end - 1 - method.overlap, end - 1}
        free = [s for s in range(clock, end) if s not in common and 0 < s % every < every - 1]
        count = min(round((end - clock) * (1 - self._share(end - clock))), len(free) - 1)
        self._skipped = {free[i * len(free) // count] for i in range(count)}

    def _share(self, steps: int) -> float:
        """Return the share of a period's steps that this worker has time for.

        All ranks of a worker get the same result.
        """
        context = self._workers.context
        step_times = context.timer.of_workers
        share = 1.0
        if steps > 0 and (own := step_times.get(context.transport.rank)):
            share = (self._seconds / steps if self._seconds else min(step_times.values())) / own
        shares = gather_numbers(context.shards, [share if share < _NO_SKIP_SHARE else 1.0])
        return float(shares.min())
