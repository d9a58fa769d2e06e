"""``Monitor`` passes a worker's records on to telemetry and to the log."""

from collections.abc import Sequence
from dataclasses import replace
from multiprocessing.util import Finalize

from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.context import Context
from consensus_opt.worker.log.job import one_worker_warning
from consensus_opt.worker.log.run_log import RunLog
from consensus_opt.worker.log.telemetry import RoundRecord, Sink, tell
from consensus_opt.worker.own_saves import OwnSaves
from consensus_opt.worker.state import State


class Monitor:
    """The receivers of one optimizer's records. They stay the same when its method changes.

    A record describes one round, or one step of identical workers.

    Attributes:
        sinks: The script's telemetry, which gets each record.
        log: Sums the records up, and prints the summary when the optimizer is freed or Python ends.
        saves: Notices a script that saves one worker's model, from its first local step on.
        expected_steps: The length of training according to a scheduler; see ``expect_steps``.
    """

    def __init__(self) -> None:
        self.sinks: Sequence[Sink] = ()
        self.log = RunLog()
        self.saves = OwnSaves(self.log)
        self.expected_steps: int | None = None
        # Unlike atexit, this also runs at the end of a process that multiprocessing has forked.
        Finalize(self, self.log.finish, exitpriority=0)

    def start_log(self, context: Context, state: State) -> None:
        """Print the start line, and warn of a single worker; each only once."""
        x = context.participants(state.moved).x
        self.log.start(
            context.job,
            type(context.engine.base_optimizer).__name__,
            dense_bytes=context.gradient_bytes(x),
            is_resumed=state.rounds > 0,
        )
        if not context.is_elastic and (warning := one_worker_warning(context.job, context.spell)):
            context.warn_once("one worker", warning)

    def publish(
        self, record: RoundRecord, context: Context, x: Buckets, are_averaged: bool | None = None
    ) -> None:
        """Add a record to the log, which completes it, and pass the result to the sinks.

        ``x`` are the trained parameters. ``are_averaged`` tells whether workers with local steps
        were found to have equal gradients, and is None if that is unknown.
        """
        in_script = (record.idle_seconds or 0.0) + context.timer.take_script_seconds()
        idle_seconds = context.timer.take_idle_seconds(x.device, record.wait_seconds)
        record = self.log.add(
            replace(record, idle_seconds=in_script),
            context.job,
            idle_seconds,
            dense_bytes=context.gradient_bytes(x),
            are_averaged=are_averaged,
            is_by_time=context.timer.given is not None,
        )
        for sink in self.sinks:
            tell(sink, record)
