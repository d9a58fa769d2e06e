"""``Rounds`` counts steps, launches a round when one is due, and applies its result.

``self.state`` is always the present. ``at`` and ``start`` are copies with the clock of one round,
which is a step ahead with ``overlap``, and behind where a resumed run repeats a round.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.methods import Method
from consensus_opt.rounds import ahead, statistics
from consensus_opt.rounds.agree import Check
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.handshake import (
    Call,
)
from consensus_opt.rounds.monitoring.monitor import Monitor
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.plan import is_due, plan
from consensus_opt.rounds.state import State
from consensus_opt.rounds.worker import Worker
from consensus_opt.rounds.write_back import write_back_of
from consensus_opt.transports.buckets import Buckets


class Rounds(Worker):
    """The steps and rounds of one worker.

    Attributes:
        monitor: Writes records, log lines and warnings.
    """

    def __init__(self, inventory: Inventory, method: Method) -> None:
        super().__init__(inventory, method)
        self.monitor, self._scratch = Monitor(), BufferStore()
        self._backups: list[tuple[Buckets, Buckets]] = []  # what a round overwrites, and its copy
        self._measures = False  # whether the gradients of this step are still to be measured

    # ------------------------------------------------------------------ a step

    def before_update(self, step: Step) -> None:
        """Apply a background round that is due; with ``mix_first``, run this step's round."""
        method = self.context.method
        self.workers.check(Call.STEP)
        if not self._has_stepped:
            self._first_step()
        for extension in self._extensions:
            extension.before_step(self.context, self.state, step)
        if self._flight is None and self.state.launched is not None:
            self._repeat(self.state.launched)
        self._measures = method.uses_gradients and self.context.has_rounds
        if self._measures and step.has_gradients:
            self._measure_gradients()
        flight = self._flight
        if self._unread or (flight and self.state.clock + 1 >= flight.plan.clock + method.delay):
            self.apply_flight(before_step=True)
        if method.mix_first:
            self._mark_moved()
            self._count_step()
        for extension in self._extensions:
            extension.before_update(self.context, self.state, step)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_update(self, step: Step) -> None:
        """Run this step's round if one is due; with ``overlap``, launch that of the next step."""
        context = self.context
        for extension in self._extensions:
            extension.after_update(context, self.state, step)
        if self._measures:
            self._measure_gradients()
        self._mark_moved()
        if not context.method.mix_first:
            self._count_step()
        elif context.method.overlap and context.join is None and is_due(context, self.state):
            self._run(self.state.clock + 1, background=True)
        for extension in self._extensions:
            extension.after_step(self.context, self.state, step)

    def _count_step(self) -> None:
        context, due = self.context, is_due(self.context, self.state)
        self.skip_step()
        if context.method.timing.uses_lr:
            self._assign(period=self.state.period.at(context.engine.lr()))
        if due:
            self._run(self.state.clock, context.method.delay > 0 and context.join is None)

    def skip_step(self) -> None:
        """Advance the clock without a round."""
        self._assign(clock=self.state.clock + 1)
        self.monitor.log.count_step(self.state.clock)

    def _first_step(self) -> None:
        """Keep the values that the workers start from: until now a model may have been loaded."""
        context, method = self.context, self.context.method
        method.control.validate(context.total_steps)
        self._has_stepped = True
        self.monitor.start(context, self.state)
        if method.keeps and context.has_rounds:
            x = context.participants(self.state.moved).x
            x.load()
            for name in method.keeps:
                self.state.buffers.get(name, x)

    def _mark_moved(self) -> None:
        """Note which parameters train: they are in the next round, even if frozen by then."""
        found = enumerate(self.context.engine.parameters())
        trained = {i for i, p in found if p.requires_grad or p.grad is not None}
        self._assign(moved=self.state.moved | trained)
        if not self.context.inventory.is_announced:
            self.context.inventory.announce()

    def _measure_gradients(self) -> None:
        if (squared := statistics.gradients_of_step(self.context)) is not None:
            self._assign(gradients=statistics.with_step(self.state.gradients, squared))
            self._measures = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def report_loss(self, loss: Any) -> None:
        """Add the loss of a step to the sum, where the method asks for it."""
        if self.context.method.weighs_by == "loss":
            own = statistics.loss_of_step(self.context, loss)
            self._assign(loss=statistics.with_step(self.state.loss, own))

    # ------------------------------------------------------------------ a round

    def _run(self, clock: int, background: bool, call: Call = Call.STEP) -> Call:
        self.apply_flight()
        self.context.timer.stop(clock)
        run = partial(self._round, clock, background, call)
        return self.workers.run_round(run, clock, background)

    def _round(self, clock: int, background: bool, call: Call) -> Call:
        """Run the round of step ``clock``: agree, plan, launch; in the foreground, apply too."""
        context, waited = self.context, self.context.traffic()[1]
        with record_function("consensus_opt::round"), torch.no_grad(), context.guard.hold():
            at = self.state._replace(clock=clock)
            agreed, x, sends, check = self._agree(call, at, may_go_ahead=background)
            if agreed.call is not Call.STEP or agreed.is_void:
                return agreed.call
            self.begin_period(agreed.clock, agreed.lr)
            start = self.state._replace(clock=agreed.clock, launched=None)
            needs_snapshot = background and context.method.delay > 1
            snapshot = start.buffers.copy_of("snapshot", x) if needs_snapshot else None
            flight = self._launch(start, x, sends, background, snapshot, check)
            if flight.plan.forgets_frozen:
                self._assign(moved=frozenset())
            if not background:
                with context.timer.waiting(x.device):
                    self.workers.commit(flight.wait, background=False)
                self._apply(flight)
        self.monitor.waited = 0.0 if check else context.traffic()[1] - waited
        if not background:
            self.monitor.report(self.context, self.state, flight)
        elif context.method.overlap:
            context.timer.start(clock, x.device)
        return Call.STEP

    def _launch(
        self,
        start: State,
        x: Buckets,
        sends: list[Tensor],
        background: bool,
        snapshot: Buckets | None,
        check: Check | None = None,
    ) -> Flight:
        """Plan the round that begins from ``start``, and send its first buckets."""
        context = self.context
        write_back = write_back_of(context.method, background)(x, snapshot, self._scratch)
        if context.is_elastic and not write_back.in_background:
            self._back_up(x, sends)
        sent = context.traffic()[0]
        planned = plan(context, start, snapshot or x)
        for extension in self._extensions:
            extension.before_round(context, start)
        start = start._replace(
            has_arrived=start.has_arrived and "compressors" not in planned.changes
        )
        flight = Flight(context, start, planned, write_back)
        flight.bytes_sent = context.traffic()[0] - sent  # the plan's sketches
        self._flight = flight if background else None
        self._unread = None if check is None else (check, flight)
        self._assign(**planned.changes, launched=start if background else None)
        ahead.note_layout(context, self.state, x)
        flight.launch(sends, check)
        return flight

    def _apply(self, flight: Flight, before_step: bool = False) -> None:
        """Let extensions correct the result of a committed round, and write the parameters."""
        context, self._backups = self.context, []
        with self.workers.applying(flight.context.transport), flight.applying():
            for extension in self._extensions:
                result = flight.write_back.x
                self._assign(**extension.after_round(context, self.state, flight.plan, result))
        context.refresh(before_step)
        exchanges = self.state.exchanges + flight.plan.outcome.exchanges
        self._assign(rounds=self.state.rounds + 1, exchanges=exchanges)
        parameters = flight.write_back.parameters
        if context.diagnostics.watched is not None:
            context.diagnostics.watch(parameters.rows)
        if not (before_step and context.method.overlap):
            context.timer.start(self.state.clock, parameters.device)

    # ------------------------------------------------------------------ a round in flight

    def apply_flight(self, before_step: bool = False) -> None:
        """Apply the background round now, if there is one; a collective call."""
        timer = self.context.timer
        if self._flight and self.context.method.overlap:
            timer.stop(self.state.clock + 1)
        with timer.waiting(self._flight.write_back.x.device) if self._flight else nullcontext():
            self.drain()
        flight, self._flight = self._flight, None
        if flight is None:
            return
        self._assign(launched=None)
        flight.write_back.check_unchanged(flight.plan.clock)
        # An evaluation may call this in inference mode, and what is made here is written later.
        with torch.inference_mode(False), torch.no_grad(), self.context.guard.hold():
            flight.wait()
            self._apply(flight, before_step)
        self.monitor.report(self.context, self.state, flight)

    def _repeat(self, launched: State) -> None:
        """Launch the round again that was in flight when the loaded state was saved."""
        if self.context.is_elastic:  # the other workers have not loaded it
            self.drop_flight()
            return
        with torch.no_grad(), self.context.guard.hold():
            names = "period", "moved", "gradients", "loss", "has_arrived"
            then = {name: getattr(launched, name) for name in names}
            at = self.state._replace(**then, clock=launched.clock)
            agreed, x, sends, _ = self._agree(Call.STEP, at, lr=launched.period.agreed_lr)
            now, then["period"] = self.state, launched.period._replace(agreed_lr=agreed.lr)
            start = now._replace(**then, clock=agreed.clock, launched=None)
            snapshot = now.buffers.get("snapshot", x) if self.context.method.delay > 1 else None
            self._launch(start, x, sends, True, snapshot)
            self._assign(gradients=now.gradients, loss=now.loss)  # those of later steps

    def accept_writes(self) -> None:
        """Tell the background round that ``averaged()`` has restored the parameters."""
        if self._flight is not None:
            self._flight.write_back.accept_writes()

    def answer(self) -> Call:
        """Without data, answer the others' next handshake and round; return what they called."""
        if not self._has_stepped:
            self._first_step()
        call = self._run(self.state.clock, background=False, call=Call.ENDED)
        if call is Call.STEP and self.context.method.overlap and self.context.join is None:
            self._assign(clock=self.state.clock - 1)  # the others have not taken that step yet
        return call

    # ------------------------------------------------------------------ for elastic jobs

    def savepoint(self) -> Callable[[], None]:
        """Return ``rollback()``, which takes back the round that begins next."""
        state, order, added = self.state, self.context.order, self._added

        def rollback() -> None:
            for values, copy in self._backups:
                values.copy_(copy)
            self.state, self._added, self._backups = state, added, []
            self._flight = self._unread = None
            self.configure(order=order)

        return rollback

    def _back_up(self, x: Buckets, sends: list[Tensor]) -> None:
        keeps = self.context.method.average_keeps
        written = {"": x, **{name: self.state.buffers.get(name, x) for name in keeps}}
        written |= {"sends": self.context.cut(sends)} if sends else {}
        self._backups = [(each, self._scratch.copy_of(n, each)) for n, each in written.items()]

    def free_scratch(self) -> None:
        """Free the copies that rounds reuse, unless one is in flight."""
        if self._flight is None:
            self._scratch = BufferStore()
