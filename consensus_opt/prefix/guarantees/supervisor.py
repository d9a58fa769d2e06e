"""Surrounds the steps of an optimizer with local steps, for a script that knows nothing of them.

Every few steps each rank sends a ``Report`` in the background, and reads those of all ranks some
steps later. All that the ranks must do together follows from reports: skipping a step, broadcasting
buffers, and falling back on identical workers.
"""

import weakref
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

import torch

from consensus_opt.compression.parameters.mixing import transfers
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import WeakHook
from consensus_opt.prefix.guarantees import obstacles
from consensus_opt.prefix.guarantees.bad_steps import BadSteps
from consensus_opt.prefix.guarantees.buffers import BroadcastBuffers
from consensus_opt.prefix.guarantees.channel import (
    Channel,
    Connect,
    Message,
    Report,
    connect_watched,
)
from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.prefix.guarantees.fall_back import FallBack, Job
from consensus_opt.prefix.guarantees.norms import NORMS
from consensus_opt.prefix.guarantees.setup import start_common_model
from consensus_opt.prefix.guarantees.statistics import Statistics
from consensus_opt.prefix.guarantees.step_hooks import LateHooks
from consensus_opt.prefix.guarantees.weights import Weights
from consensus_opt.prefix.notices import say_on_rank_0
from consensus_opt.prefix.watchdog.thread import Watchdog
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import Pipeline
from consensus_opt.transports.tensors import without_autocast

_LEAST_TRAVEL, _MOST_TRAVEL = 2, 16
"""A report is read a period of the method after it was sent, but within these steps."""
_REPORT_INTERVAL = 4
"""A report takes about 0.6 ms of a CPU. A loss scale that is too high is found out only by one."""
_STATISTICS_INTERVAL = 8
"""The steps between two means of the running statistics."""
_AVERAGES_INTERVAL = 16
"""The steps between two checksums of the moving averages."""
_STALE_SHARE = 1 / 16
"""Early in training, what is refreshed only at times may be this share of the steps old."""
_NUMBERS = count()
"""They identify the optimizers of a job."""


class Supervisor:
    """Keeps the guarantees for one optimizer, whose hooks keep it alive; making it is collective.

    Attributes:
        number: Identifies it among those of the job.
        may_skip: Tells whether the script can skip the next step, and still reach its last one.
        channel: It reaches all ranks beside the rounds.
    """

    def __init__(
        self, job: Job, optimizer: ConsensusOptimizer, connect: Connect, weights: Weights
    ) -> None:
        self.number = next(_NUMBERS)
        self.optimizer = optimizer
        self.may_skip: Callable[[], bool] = lambda: True
        self.steps_taken = 0
        self._script = job.script
        self._workers = workers = optimizer.workers
        self._connect = connect = partial(connect_watched, workers, connect)
        self.channel = Channel(connect)
        self._reports: deque[tuple[int, Message]] = deque()  # each with the step of its start
        period = getattr(optimizer.method.timing, "period", 1)
        self._travel = min(max(period, _LEAST_TRAVEL), _MOST_TRAVEL)
        self._first_step = 1  # of the present method
        self._sent_at = Counter[str]()  # the latest step of each kind of message
        self._is_stepping = False
        self._is_superseded = False
        self._is_paused = False
        self._ends_skip = False
        self._held: object = None
        self._late_hooks = LateHooks()
        self.bad_steps = BadSteps(workers)
        self._buffers = BroadcastBuffers(workers.context.inventory)
        ranks = self.channel.transport
        statistics = Statistics(workers.context.inventory, ranks, connect)
        self.common_model = CommonModel(optimizer, weights, statistics)
        self.fall_back = FallBack(job, optimizer, self.common_model)
        self.fall_back.reason = start_common_model(optimizer, self.common_model, ranks)
        weakref.finalize(self, WeakHook(self.common_model.outlive_optimizer)).atexit = False
        workers.monitor.checks_unaveraged = False
        self._script.listeners[self] = None
        NORMS.supervisors[self] = None
        self._script.common_models[self.common_model] = None
        self._watchdog = Watchdog(job.script.collectives, ranks.store, ranks.rank, ranks.size)
        self._add_hooks(optimizer)

    def _add_hooks(self, optimizer: Any) -> None:
        hook = optimizer.register_step_pre_hook(self._before_step)
        optimizer._optimizer_step_pre_hooks.move_to_end(hook.id, last=False)  # before any reader
        optimizer.register_step_post_hook(self._after_step)
        optimizer._choices.on_risk = self._fall_back_at_risk
        optimizer._after_all = self._after_all
        self._workers.before_handshake = self._script.hide
        optimizer.register_load_state_dict_pre_hook(lambda *_: self._script.show(lambda _: True))
        optimizer.register_load_state_dict_post_hook(lambda _: self.common_model.forget())

    @property
    def is_active(self) -> bool:
        """Whether the optimizer takes local steps, and no other has taken over its parameters."""
        return self._workers.has_rounds and not (self._is_superseded or Connection.is_in_use)

    @property
    def _is_first_step(self) -> bool:
        return self.steps_taken == self._first_step

    # ------------------------------------------------------------------ a step

    @without_autocast()
    def after_backward(self) -> None:
        self.bad_steps.after_backward()
        self._script.has_shown_nan |= self.bad_steps.is_due
        self.fall_back.unaveraged.compare()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def _before_step(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._is_stepping = self._workers.engine.begin_step()
        if not self._is_stepping:
            return
        self._script.hide()
        self.fall_back.repair_master_copies()
        if not self._workers.has_rounds:
            return
        self._claim_parameters()
        if not self._workers.engine.weights():  # DeepSpeed has yet to copy what a hook writes
            for each in optimizer, optimizer.inner:
                self._late_hooks.postpone(each)
        self.fall_back.before_local_step()
        self.common_model.before_step()
        has_closure = any(map(callable, (*args[1:], *kwargs.values())))
        self._ends_skip = self.bad_steps.is_due
        if self._ends_skip:
            self.bad_steps.skip_update()
        elif not has_closure:
            self._check_gradients()

    def _check_gradients(self) -> None:
        """Check what no backward pass has, and after a bad step wait for the other ranks' word."""
        bad_steps = self.bad_steps
        is_known = False
        if not bad_steps.has_seen_backward:
            is_known = bool(vars(self.optimizer).get("found_inf"))  # to the scalers of all ranks
            bad_steps.clear(is_reported=not is_known)
        elif self._script.has_shown_nan:  # clipping may have spread it from another optimizer
            bad_steps.clear(is_reported=False)
        if bad_steps.is_alert and not is_known:
            self._report(waits=True)
            self._ends_skip = bad_steps.is_due and bad_steps.skip_update()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def _after_step(self, *_: Any) -> None:
        if not self._is_stepping:
            return
        self.steps_taken += 1
        NORMS.after_step()
        self._script.note_step()
        self.fall_back.after_step()
        if not self._workers.has_rounds:
            self.common_model.note_equal()
            return
        has_waited = self._ends_skip or not self.bad_steps.is_alert
        self.bad_steps.after_step(self._ends_skip)
        if self._is_first_step or not (has_waited or self.bad_steps.is_due):
            self._report(waits=True)
        elif not self.bad_steps.is_alert:
            self._report(waits=False)
        self._follow_buffer_rule()
        if self.fall_back.is_due():
            self.optimizer._defer(self.fall_back.run)
        else:
            self._refresh_common_model()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_all(self) -> None:
        self._script.watch()
        self._late_hooks.run()

    def _claim_parameters(self) -> None:
        """Take over from the optimizers and common models whose parameters this one holds."""
        script = self._script
        held = self._workers.context.inventory.shared()
        if held is self._held and not self._is_superseded:
            return
        self._held = held
        weights = (each for each in self._workers.engine.weights() if each.requires_grad)
        script.trained.update(dict.fromkeys([*held.values(), *weights]))
        ids = set(map(id, held.values()))
        for other in set(script.listeners) - {self}:
            other._is_superseded |= ids.issuperset(map(id, other._workers.parameters().tensors))
        self._is_superseded = False
        for common_model in list(script.common_models):
            if common_model is not self.common_model:
                common_model.retire_if_within(ids)

    # ------------------------------------------------------------------ reports

    def _takes_turn(self, kind: str, shortest: int, longest: int, is_urgent: bool = False) -> bool:
        """Tell whether a message of this kind is due, and if so count it as sent."""
        interval = max(shortest, min(self.steps_taken * _STALE_SHARE, longest))
        if is_due := is_urgent or self.steps_taken >= self._sent_at[kind] + interval:
            self._sent_at[kind] = self.steps_taken
        return is_due

    def _report(self, waits: bool) -> None:
        """Send a report if it is due, and read the old ones; if it ``waits``, send and read all."""
        if self._is_paused:
            return
        is_due = self._takes_turn("report", self._travel // 2, _REPORT_INTERVAL, is_urgent=waits)
        own = self._send() if is_due else None
        is_bad = False
        while self._reports and not self._is_paused:
            sent_at, message = self._reports[0]
            if not (waits or is_bad or self.steps_taken >= sent_at + self._travel):
                break
            self._reports.popleft()
            is_bad |= self._read(message)
        if own is not None:  # only if all ranks have written a buffer, do all read this one now
            self._buffers.may_differ |= all(self._wait_for(own).has_written_buffer)
        if waits or is_bad:
            self.bad_steps.is_alert = is_bad
        if is_bad:
            self.common_model.statistics.repair()
            self.bad_steps.is_due = self.may_skip()

    def _send(self) -> Message | None:
        """Start this rank's report, and return its message if it tells of a written buffer."""
        follows_ddp = bool(self._workers.keeper.route.broadcasts_buffers())
        found = self.fall_back.report(self._takes_turn("averages", 1, _AVERAGES_INTERVAL))
        report = found._replace(
            has_bad_gradient=self.bad_steps.take_report(),
            has_written_buffer=follows_ddp and self._buffers.take_new_write(),
            buffers=self._buffers.checksum() if follows_ddp else 0,
        )
        message = self._start_gather(report)
        self._reports.append((self.steps_taken, message))
        return message if report.has_written_buffer else None

    def _start_gather(self, report: Report) -> Message:
        """The gradient norms travel behind each report."""
        return self.channel.start_gather([*report, *NORMS.take_report()])

    def _read(self, message: Message) -> bool:
        """Draw the conclusions from all ranks' reports; tell whether one had a bad gradient."""
        reports = self._wait_for(message)
        if not all(reports.is_present):
            self._is_paused = True
            return False
        NORMS.read(message()[:, len(reports) :])
        self._buffers.may_differ = len(set(reports.buffers)) > 1
        self.fall_back.reason = self.fall_back.reason or self.fall_back.find_reason(reports)
        if any(reports.has_bad_gradient):
            say_on_rank_0(
                f"By step {self.optimizer.clock}, rank {reports.has_bad_gradient.index(1)} had a "
                "gradient that was not finite, and has dropped it. All ranks skip one of the next "
                "steps in its place, whose gradients are NaN. Further ones are not reported.",
                topic="bad step",
            )
        return any(reports.has_bad_gradient)

    def _wait_for(self, message: Message) -> Report:
        return Report(*message()[:, : len(Report._fields)].T.tolist())

    def exchange_norms(self) -> None:
        """Wait for the ranks' gradient norms, in a step that has no earlier ones; collective."""
        if not self._is_paused:
            self._read(self._start_gather(Report()))

    def _follow_buffer_rule(self) -> None:
        rule = self._workers.keeper.route.broadcasts_buffers()
        self.optimizer.mean_model.other_buffers = "local" if rule is False else "rank 0"
        if rule and (self._buffers.may_differ or self._is_first_step):
            self._buffers.broadcast(self.channel.transport)

    # ------------------------------------------------------------------ the common model

    def _refresh_common_model(self) -> None:
        """Give it the values of this step; what takes a message is refreshed only at times."""
        is_first = self._is_first_step
        is_due = self._takes_turn("statistics", self._travel, _STATISTICS_INTERVAL, is_first)
        if is_due and not self._is_paused:
            self.common_model.statistics.send(waits=is_first)
        self.common_model.after_step(self._workers, self.steps_taken, is_due)

    def after_loading_workers(self) -> None:
        """Follow a checkpoint with the weights of all workers; collective.

        A script loads one to resume, or to return to its best model, and may evaluate it at once.
        """
        workers = self._workers
        common_model = self.common_model
        if self.fall_back.reason or not (
            self.is_active and (self.steps_taken or workers.state.clock)
        ):
            return
        common_model.forget()
        common_model.statistics.follow_load()
        common_model.renew(workers, self.steps_taken)
        if not obstacles.workers_differ(workers):  # after the last step, the reference is older
            common_model.use_mean(self._copy_of_weights().rows)
        elif not common_model.has_values and (
            self.steps_taken or workers.context.method.topology is None
        ):
            self.use_true_mean()

    @torch.inference_mode(False)
    @torch.no_grad()
    def _copy_of_weights(self) -> Buckets:
        x = self._workers.parameters()
        x.load()
        return x.like([row.clone() for row in x.rows])

    @torch.inference_mode(False)
    @torch.no_grad()
    def use_true_mean(self) -> None:
        """Let the true mean be the common model until the next step; collective."""
        workers = self._workers
        common_model = self.common_model
        is_wanted = self.is_active and workers.context.method.exact_mean and not self._is_paused
        if not (is_wanted and common_model.lacks_mean):
            return
        workers.handshake(Call.AVERAGED)
        with workers.context.guard.hold():
            mean = self._copy_of_weights()
            Pipeline(
                transfers(workers.context.transport, mean, None), workers.context.transport.window
            ).wait()
            common_model.statistics.send(waits=True)
        common_model.use_mean(mean.rows)

    # ------------------------------------------------------------------ other methods

    def _fall_back_at_risk(self, reason: str) -> None:
        """Fall back because the optimizer has found that streaming would lose; collective."""
        self.fall_back.reason = self.fall_back.reason or reason
        self._drain()
        self.fall_back.run()

    def after_change(self) -> None:
        """Follow a new method of ``auto()``; the old one's common values are gone. Collective."""
        self._drain()
        self._first_step = self.steps_taken + 1
        self.common_model.note_equal()
        if self._workers.has_rounds:
            self._buffers.may_differ = True  # DDP would have broadcast them in the next pass
            self._follow_buffer_rule()

    # ------------------------------------------------------------------ hvd.join()

    def before_join(self) -> None:
        """Tell the ranks that still have data to send no more reports."""
        self.common_model.mean.stop_stepping()
        self.common_model.statistics.repair()
        if self.channel.goes_through_horovod:  # Horovod's join must not begin beside a message
            self._drain()
        elif not self._is_paused:
            self._reports.append((self.steps_taken, self._start_gather(Report(is_present=0))))

    def after_join(self, steps: list[int]) -> None:
        """Go on together, given the ``steps_taken`` of all ranks; collective."""
        if len(set(steps)) == 1:
            self._drain()
        else:
            self.channel.close()
            self.channel = Channel(self._connect)
            self._reports.clear()
            NORMS.restart()
            self.common_model.statistics.restart(self._connect)
            self.steps_taken = max(steps)
            self._sent_at.clear()
            self.bad_steps.after_step(ends_skip=True)
            self.bad_steps.is_alert = False
        self._is_paused = False
        self.common_model.renew(self._workers, self.steps_taken)

    def _drain(self) -> None:
        while self._reports:
            _, message = self._reports.popleft()
            message()
        self.common_model.statistics.receive()
