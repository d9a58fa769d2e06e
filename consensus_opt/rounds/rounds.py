"""``Rounds`` counts steps, launches a round when one is due, and applies its result.

A step is ``before_update``, the inner optimizer's update, and ``after_update``. When a round is
due, one of the two calls ``_round``: the ranks compare their headers (``checks.py``), ``plan``
decides what to send, a ``PendingRound`` hands it to the transport, and its ``WriteBack`` moves the
parameters. A *period* is the stretch of steps between two rounds.

``self.state`` is the current state. A variable named ``at`` is a copy of it with the clock of the
step to which a round belongs: one step ahead with ``overlap``, and behind when a resumed run
relaunches a round.

The script may make another call while a round is in flight. ``state_dict()`` saves the round, and a
resumed run completes it. ``load_state_dict()`` and ``reset_memory()`` discard it. With ``delay``
the round belongs to a completed step, so ``averaged()``, ``eval()``, ``checkpoint.save()`` and
``synchronize()`` apply it first. With ``overlap`` or a streaming method it belongs to the next
step, so it stays in flight, except that ``synchronize()`` discards it. ``set_method()``
applies either kind.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from warnings import warn

import torch
from torch import Tensor, nn
from torch.profiler import record_function

from consensus_opt.advice import advice
from consensus_opt.backends.route import Route
from consensus_opt.compression.parameters import check_transport, model_compressor
from consensus_opt.methods import Method
from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.migrations.state_dicts import Saved
from consensus_opt.rounds import statistics
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.checks import Deferred, RoundChecks, Start
from consensus_opt.rounds.collectives import RoundCollectives
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions import control_variates, extensions_of
from consensus_opt.rounds.lone_loads import LoneLoads
from consensus_opt.rounds.monitoring.monitor import RoundMonitor
from consensus_opt.rounds.pending_round import PendingRound
from consensus_opt.rounds.plan import is_due, plan, steps_without_round
from consensus_opt.rounds.saved_state import from_dict, to_dict
from consensus_opt.rounds.state import NO_STEPS, Period, RoundState
from consensus_opt.rounds.streaming import feedback
from consensus_opt.rounds.streaming.ahead import AgreedLayout
from consensus_opt.rounds.streaming.parts import is_awaited, part_of, repeats
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.rounds.write_back import write_back_for
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.parameters import Inventory
from consensus_opt.worker.saved_state import warn_of_loss
from consensus_opt.worker.step import Step
from consensus_opt.worker.step_timer import Computation
from consensus_opt.worker.worker import Worker


class Rounds(Worker):
    """A worker that takes local steps, and averages its parameters with the others in rounds.

    Attributes:
        round_monitor: Makes the record of each round, and warns of what the rounds show.
    """

    context: RoundContext
    state: RoundState
    checks: RoundChecks
    collectives: RoundCollectives

    def __init__(self, inventory: Inventory, method: Method) -> None:
        context = RoundContext.alone(inventory, method)
        super().__init__(context, RoundState(), RoundChecks, RoundCollectives())
        self.round_monitor = RoundMonitor(self.monitor)
        self._extensions = extensions_of(method)
        self._pending: PendingRound | None = None
        self._lone_loads = LoneLoads(self.checks)
        self._measurements = statistics.Measurements()
        self._scratch = BufferStore()
        # Pairs of tensors and their copies, with which an elastic job rolls a round back.
        self._backups: list[tuple[Buckets, Buckets]] = []
        self._has_launched = False  # whether the next step's round has had its check already

    # ------------------------------------------------------------------ a step

    def expect_averaged_gradients(self) -> None:
        """Take note that the next step's gradients are averaged on purpose, and need no warning.

        The controller does not see that step, because its longer update would raise the target.
        """
        self.context.diagnostics.gradients.skips_next = True
        self.round_monitor.excuses_next_step = True
        self._measurements.hides_next_update = self.context.method.steering is not None

    @without_autocast()
    def before_update(self, step: Step) -> None:
        """Apply a background round that is due; with ``mix_first``, run this step's round."""
        method = self.context.method
        self.collectives.check(Call.STEP)
        self.begin_call()
        self.monitor.log.note_gradients(self.context.engine.parameters)
        self._start_once()
        for extension in self._extensions:
            extension.before_step(self.context, self.state, step)
        if self._pending is None and self.state.launched is not None:
            self._relaunch(self.state.launched)
        self._find_writes()
        if changes := self._measurements.begin_step(self.context, self.state, step.has_gradients):
            self.assign(**changes)
        if step.has_gradients:
            self.round_monitor.sketch_gradients(self.context, self.route)
        if self._is_pending_due():
            self.apply_pending(before_step=True)
        if method.mix_first:
            self._mark_moved()
            loss = self.state.loss
            self._count_step()
            if method.overlap and method.weighs_by == "loss" and is_due(self.context, self.state):
                self.assign(loss=loss)  # the next round starts before another loss is reported
        for extension in self._extensions:
            extension.before_update(self.context, self.state, step)
        self._measurements.before_update(self.context, self.state)

    def _is_pending_due(self) -> bool:
        """Tell whether this step has to wait for the round in flight, or for its check."""
        method = self.context.method
        has_check = self.checks.deferred is not None
        if self._pending is None or (has_check and method.round_trip == 1):
            return has_check
        further_steps = max(method.delay, method.round_trip - 1)
        return self.state.clock + 1 >= self._pending.plan.clock + further_steps

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def after_update(self, step: Step) -> None:
        """Run this step's round if one is due; with ``overlap``, launch that of the next step."""
        context = self.context
        for extension in self._extensions:
            self.assign(**extension.after_update(context, self.state, step) or {})
        self.round_monitor.after_update(context, self.state)
        if not step.has_gradients:
            self.round_monitor.sketch_gradients(context, self.route)
        if changes := self._measurements.after_update(context, self.state):
            self.assign(**changes)
        self._mark_moved()
        if not context.method.mix_first:
            self._count_step()
        elif context.method.overlap and is_due(context, self.state) and not self._has_launched:
            self._run_ahead()
        self._has_launched = False
        for extension in self._extensions:
            extension.after_step(self.context, self.state, step)
        self._note_values()
        self.route.after_step(partial(steps_without_round, self.context, self.state))
        if self.context.timer.is_exposure_due:
            self.expose()

    def _run_ahead(self) -> None:
        """Launch the next step's round; if control says so, wait for it and repeat it."""
        waits = is_awaited(self.context, self.state)
        in_background = self.context.join is None
        while waits or in_background:
            turn = self.state.exchanges
            self._run(self.state.clock + 1, in_background)
            if waits:
                self.apply_pending()
            if self.state.exchanges == turn or not repeats(self.context, self.state):
                return

    def _count_step(self) -> None:
        context = self.context
        due = is_due(context, self.state)
        self.advance_clock()
        if context.method.timing.uses_lr:
            self.assign(period=self.state.period.at(context.engine.lr()))
        if due:
            self._run(self.state.clock, context.method.delay > 0 and context.join is None)

    def _start_once(self) -> None:
        """Copy the initial parameters in the first step: the script may load weights until then."""
        if self._has_stepped:
            return
        context = self.context
        method = context.method
        method.control.validate(context.total_steps)
        self._has_stepped = True
        self.round_monitor.start(context, self.state)
        if context.diagnostics.watched is not None:
            context.diagnostics.watch(context.participants(self.state.moved).x.rows)
        context.latest_mean.reset()
        if context.times_link:
            context.timer.computation = Computation()
        if method.keeps and context.has_peers:
            x = context.participants(self.state.moved).x
            x.load()
            for name in method.keeps:
                self.state.buffers.get(name, x)

    # ------------------------------------------------------------------ a round

    def begin_period(self, clock: int, lr: float | None = None) -> None:
        """Start a period at this step, with the agreed learning rate or else this rank's own."""
        own = self.context.engine.lr()
        self.assign(period=Period(clock, own if lr is None else lr, own))

    def sends(self, at: RoundState) -> list[list[Tensor]]:
        """Return for each parameter the tensors that extensions send with it in a round."""
        return [*extension.sends(self.context, at) for extension in self._extensions]

    @contextmanager
    def _in_round(self) -> Iterator[None]:
        """Hold the guard, outside of inference mode: later rounds write the tensors made here."""
        with torch.inference_mode(False), torch.no_grad(), self.context.guard.hold():
            yield

    def _run(self, clock: int, background: bool, call: Call = Call.STEP) -> Call:
        self.apply_pending()
        self.context.timer.stop(clock)
        run = partial(self._round, clock, background, call)
        return self.collectives.run_round(run, clock, background)

    def _round(self, clock: int, background: bool, call: Call) -> Call:
        """Run the round of step ``clock``: agree, plan, launch; in the foreground, apply too."""
        context = self.context
        waited = context.traffic()[1]
        with record_function("consensus_opt::round"), self._in_round():
            at = replace(self.state, clock=clock)
            start = self.checks.before_round(call, at, context.engine.lr(), background)
            agreed, x, _, check = start
            if agreed.call is not Call.STEP or agreed.is_void:
                return agreed.call
            self.begin_period(agreed.clock, agreed.lr)
            at = replace(self.state, clock=agreed.clock, launched=None)
            needs_snapshot = background and context.method.delay > 1
            snapshot = at.buffers.copy_of("snapshot", x) if needs_snapshot else None
            pending = self._launch(at, start, background, snapshot)
            if pending.plan.forgets_frozen:
                self.assign(moved=frozenset())
            if not background:
                with context.timer.waiting(x.device):
                    self.collectives.commit(pending.wait, background=False)
                self._apply(pending)
        self.round_monitor.waited = 0.0 if check else context.traffic()[1] - waited
        if not background:
            self.round_monitor.report(self.context, self.state, pending)
        elif context.method.overlap and not pending.plan.part.is_awaited:
            context.timer.start(clock, x.device)
            context.timer.plan_exposure(self.state.rounds)
        return Call.STEP

    def _launch(
        self, at: RoundState, start: Start, background: bool, snapshot: Buckets | None
    ) -> PendingRound:
        """Plan the round that begins from ``at``, and send its first buckets."""
        context = self.context
        agreed, x, sends, check = start
        write_back = write_back_for(context.method, background)(x, snapshot, self._scratch)
        if context.is_elastic and not write_back.in_background:
            self._back_up(x, sends)
        sent = context.traffic()[0]
        planned = plan(context, at, snapshot or x, check.part if check else part_of(context, at))
        for extension in self._extensions:
            extension.before_round(context, at)
        at = replace(at, has_arrived=at.has_arrived and "compressors" not in planned.changes)
        pending = PendingRound(context, at, planned, write_back)
        # What planning has sent, such as sketches or a new reference, belongs to the round too.
        pending.bytes_sent = context.traffic()[0] - sent
        self._pending = pending if background else None
        self.checks.deferred = None if check is None else Deferred(check, pending)
        self.assign(**planned.changes, launched=at if background else None)
        # Only streamed rounds can be discarded, so only they may be sent ahead of their check.
        if context.method.adds_differences:
            context.transport.agreed = AgreedLayout(context.method, x, self.state.compressors)
        pending.launch(sends, check)
        pending.note(agreed)
        return pending

    def _apply(self, pending: PendingRound, before_step: bool = False) -> None:
        """Learn from a committed round's headers, and write back its result."""
        context = self.context
        self._backups = []
        self.state, pending.write_back.may_apply = feedback.observe(
            context, self.state, pending.plan
        )
        with self.collectives.applying(pending.context.transport), pending.applying():
            for extension in self._extensions:
                result = pending.write_back.x
                self.assign(**extension.after_round(context, self.state, pending.plan, result))
        context.refresh(before_step)
        exchanges = self.state.exchanges + pending.plan.outcome.exchanges * pending.plan.part.size
        is_repeated = repeats(context, self.state)
        self.assign(rounds=self.state.rounds + (not is_repeated), exchanges=exchanges)
        parameters = pending.write_back.parameters
        if context.diagnostics.watched is not None:
            context.diagnostics.watch(parameters.rows)
        if not (before_step and context.method.overlap) and not is_repeated:
            context.timer.start(max(self.state.clock, pending.plan.clock), parameters.device)

    # ------------------------------------------------------------------ a round in flight

    def drain(self) -> None:
        """Wait for the transport's messages in flight, and raise if their check has failed."""
        self.collectives.commit(self.checks.wait, background=True)

    def expose(self) -> None:
        """Keep the coming step from overlapping its messages, so that its waits can be timed."""
        self.context.timer.note_exposure()
        if self._pending is not None:
            with self.context.timer.waiting(self._pending.write_back.x.device):
                self._pending.wait_for_arrival()

    def apply_pending(self, before_step: bool = False) -> None:
        """Apply the round in flight now, if there is one; collective."""
        timer = self.context.timer
        if self._pending and self.context.method.overlap:
            timer.stop(self.state.clock + 1)
        with timer.waiting(self._pending.write_back.x.device) if self._pending else nullcontext():
            self.drain()
        if (pending := self._pending) is None:
            return
        self._pending = None
        self.assign(launched=None)
        with self._in_round():
            pending.wait()
            self._apply(pending, before_step)
        self.round_monitor.report(self.context, self.state, pending)

    @without_autocast()
    def finish_round(self) -> None:
        """Apply the round in flight, also one that a loaded state has yet to send; collective."""
        if self._pending is None and self.state.launched is not None:
            self._start_once()
            self._relaunch(self.state.launched)
        self._find_writes()
        self.apply_pending()

    def _relaunch(self, launched: RoundState) -> None:
        """Relaunch the round that was in flight when the checkpoint was saved."""
        if self.context.is_elastic:  # the other workers have not loaded it
            self.drop_pending()
            return
        with self._in_round():
            names = "period", "moved", "gradients", "loss", "update", "sketch", "has_arrived"
            at_launch = {name: getattr(launched, name) for name in names}
            at = replace(self.state, **at_launch, clock=launched.clock)
            start = self.checks.before_round(Call.STEP, at, launched.period.agreed_lr, False)
            if start.agreed.is_resent_alone:
                self._catch_up()
                return
            now = self.state
            at_launch["period"] = launched.period._replace(agreed_lr=start.agreed.lr)
            at = replace(now, **at_launch, clock=start.agreed.clock, launched=None)
            has_snapshot = self.context.method.delay > 1
            snapshot = now.buffers.get("snapshot", start.x) if has_snapshot else None
            self._launch(at, start, True, snapshot)
            since_launch = "gradients", "loss", "update", "sketch"
            self.assign(**{name: getattr(now, name) for name in since_launch})

    def _catch_up(self) -> None:
        """Adjust the clock after a check with workers that have not loaded the checkpoint.

        In that check they were already at the end of this step. They discard their round and repeat
        it in the next step, so this step launches no further round.
        """
        clock = self.state.clock
        self.assign(clock=clock - 1, period=self.state.period._replace(last_round=clock))
        self._has_launched = True

    def answer(self) -> Call:
        self.begin_call()
        self._start_once()
        context = self.context
        is_early = (context.method.overlap and not context.join) or is_awaited(context, self.state)
        with self.writing():
            call = self._run(self.state.clock, background=False, call=Call.ENDED)
        if call is Call.STEP and is_early:
            self.assign(clock=self.state.clock - 1)  # the others have not taken that step yet
        return call

    # ------------------------------------------------------------------ between steps

    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Give all ranks rank 0's values of the parameters of a new group, in the next round."""
        self.checks.to_broadcast = [*self.checks.to_broadcast, *parameters]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def report_loss(self, loss: float | Tensor) -> None:
        """Take note of a step's loss, if the method or its records need it."""
        if self.context.method.pushes and self.monitor.sinks:
            self.round_monitor.losses.add(loss)
        if self.context.method.weighs_by == "loss":
            own = statistics.loss_of_step(self.context, loss)
            self.assign(loss=statistics.with_step(self.state.loss, own))

    def _find_writes(self) -> None:
        writes = self.state.writes
        if writes.sums is not None:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=writes.compared(parameters, is_first=self.state.clock == 1))

    def _note_values(self) -> None:
        if self.context.method.adds_differences and self.context.has_peers:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=self.state.writes.noted(parameters))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Return a block whose changes to the parameters do not count as the script's writes."""
        with without_autocast():
            self._find_writes()
        yield
        with without_autocast():
            self._note_values()

    def gather_in_node(self) -> None:
        """Gather the result of the round in flight among the ranks of this node.

        Another rank of the node may be waiting for that in ``step()``.
        """
        if self._pending is not None:
            with self.collectives.applying(self._pending.context.transport):
                self._pending.gather_in_node()

    # ------------------------------------------------------------------ other weights

    @property
    def needs_own_state(self) -> bool:
        return True

    def save(self) -> Saved:
        if self.checks.deferred is not None and self.checks.deferred.check.not_finite():
            self.drain()  # it raises, before NaN replaces the last good checkpoint
        launched = self.state.launched
        if self._pending is not None and launched is not None:
            launched = self._pending.saved(launched)
        return to_dict(self.context, replace(self.state, launched=launched))

    def load(self, saved: Saved) -> None:
        before = self.state
        has_agreed = self.checks.has_agreed
        loaded = from_dict(self.context, saved)
        self._lone_loads.keep(self.context, self.state, self._pending, self._has_stepped)
        self._forget_pending()
        if loaded.clock != before.clock:
            self.context.diagnostics.watch(None)
        self._resume(loaded)
        if self.state.turn == before.turn and not self.context.method.remembers_others:
            # Workers that have not loaded go on to compare headers with their neighbours only.
            self.checks.has_agreed = has_agreed and not self.context.method.adds_differences

    def reset_memory(self) -> None:
        self._lone_loads.keep(self.context, self.state, self._pending, self._has_stepped)
        self.assign(buffers=BufferStore(), outer=None, compressors=(), writes=Writes())
        self.drop_pending()
        control_variates.reset(self.context.engine.state)
        super().reset_memory()

    def drop_pending(self) -> None:
        """Drop the round in flight and the last sketches, after the parameters were replaced."""
        self._pending = None
        if (compressor := self.state.model_compressor) is not None:
            compressor.drop_transfers()
            if self.context.method.topology is not None:
                self.assign(compressors=())  # the neighbours' references would pull the old way
        self.assign(launched=None, drift=self.state.drift._replace(rows=None))
        self.checks.has_agreed &= not self.context.method.adds_differences  # a part is skipped

    def _forget_pending(self) -> None:
        self._pending = None
        self.checks.deferred = None

    def open_call_counter(self) -> None:
        """Begin to count the collective calls of a node whose ranks share their state."""
        self._lone_loads.open_counter(self.context, self.state)

    def watch_parameters(self) -> None:
        """Watch whether local steps move the workers apart from their common start."""
        if self.context.has_peers and not self.context.transport.batch:
            self.context.diagnostics.watch(self.context.participants(self.state.moved).x.rows)

    def begin_call(self) -> None:
        """Begin a step or another collective call.

        A load that not all ranks of this node have made is taken back here; see ``lone_loads``.
        """
        if (replaced := self._lone_loads.enter_call(self.context, self.state)) is not None:
            loaded_clock = self.state.clock
            self.state = replaced.state
            self._pending = replaced.pending
            self._has_stepped = replaced.has_stepped
            self._lone_loads.take_back(self.context, replaced, loaded_clock)

    # ------------------------------------------------------------------ other workers

    def check(self, transport: Transport, shards: Transport | None) -> None:
        method = self.context.method
        self.collectives.check(transport)
        method.validate(transport.size)
        check_transport(transport, method.compress, method.topology is not None)

    def check_route(self, route: Route) -> None:
        route.check_within_worker()

    def check_models(self) -> None:
        """Warn of layers that defeat the method."""
        layers = (*model.modules() for model in self.context.inventory.models)
        if any(isinstance(m, nn.SyncBatchNorm) and m.process_group is None for m in layers):
            warn(
                "model has SyncBatchNorm layers, which synchronize ranks in each forward and "
                "backward pass, so that little is saved, and ranks with fewer batches are waited "
                "for; leave convert_sync_batchnorm (often an option --sync-bn) out: each worker "
                "then has statistics of its own"
                + advice(", and averaged() those of the mean model"),
                stacklevel=4,
            )

    def route_gradients(self) -> None:
        self.route.within_worker()

    def take_over(self, old: Worker, is_named: bool) -> None:
        super().take_over(old, is_named)
        self.round_monitor = RoundMonitor(self.monitor)
        if isinstance(old, Rounds):
            self.checks.counter = old.checks.counter
            self.checks.to_broadcast = old.checks.to_broadcast

    def close(self) -> None:
        self.context.latest_mean.reset()

    def inherit(self, old: Rounds) -> None:
        """Take over the compressor's reference from the previous method, where both can use it.

        The reference is the same on all workers, so call this only after a change on all ranks.
        """
        kind = model_compressor(self.context.method.compress)
        earlier = old.state.model_compressor
        if kind and earlier and self.context.method.topology is old.context.method.topology is None:
            compressor = kind()
            compressor.take_reference(earlier)
            self.assign(compressors=[compressor], writes=old.state.writes)
            self._note_values()

    def connect(self, transport: Transport, shards: Transport | None = None) -> None:
        super().connect(transport, shards)
        self._lone_loads.forget_node()

    def note_restart(self) -> None:
        """Reset what refers to the earlier workers, after a launcher has restarted them."""
        self._reset_workers("the workers were restarted")
        self.assign(period=Period())

    def _set_rank(self, workers: int, worker: int | None) -> None:
        """Set the world size and the rank, and reset the state that a change makes invalid."""
        if self.state.worker != worker and self.context.method.remembers_others:
            self.assign(exchanges=0)  # the next handshake shows it, and all ranks reset
        if self.state.workers not in (None, workers):
            self._reset_workers(f"the state is of {self.state.workers} workers, not {workers}")
        super()._set_rank(workers, worker)
        self.checks.has_agreed = False

    def _reset_workers(self, why: str) -> None:
        """Reset all that refers to the earlier workers; a warning of lost state says ``why``."""
        self.reset_shared_state(why, drops_pending=self.state.launched is not None)
        control_variates.reset(self.context.engine.state)
        self.assign(launched=None, exchanges=0, gradients=NO_STEPS, loss=NO_STEPS)
        self.assign(update=None, sketch=None)
        self._forget_pending()

    def reset_shared_state(self, why: str, drops_pending: bool = False) -> None:
        """Reset state that is invalid after the workers change, and warn."""
        state = self.state
        method = self.context.method
        lost = {
            "the state of the control": state.control or state.steering != SteeringState(),
            "the error-feedback state": any(compressor.buffers for compressor in state.compressors),
            "the control variates": method.state == "control_variates" and state.has_averaged,
            "the round in flight": drops_pending,
        }
        names = [name for name, is_there in lost.items() if is_there]
        # In elastic jobs, also in Horovod's, that happens whenever the workers connect.
        if names and not self.context.is_elastic and self.context.engine.is_current:
            warn_of_loss(" and ".join(names), why)
        self.state = state.reset()

    # ------------------------------------------------------------------ for elastic jobs

    def undo_round(self) -> None:
        """Restore the tensors that a failed round has changed, and forget that round."""
        for values, copy in self._backups:
            values.copy_(copy)
        self._backups = []
        self._forget_pending()

    def end_repeated_round(self) -> None:
        """Count a round whose further exchanges are lost, because the workers change.

        A member that has yet to apply the last committed exchange counts the round later, when it
        applies that exchange.
        """
        if self._pending is None and repeats(self.context, self.state):
            self.assign(rounds=self.state.rounds + 1)

    def _back_up(self, x: Buckets, sends: Sequence[Tensor]) -> None:
        keeps = self.context.method.average_keeps
        written = {"": x, **{name: self.state.buffers.get(name, x) for name in keeps}}
        written |= {"sends": self.context.cut(sends)} if sends else {}
        self._backups = [
            (values, self._scratch.copy_of(name, values)) for name, values in written.items()
        ]

    def free_scratch(self) -> None:
        if self._pending is None:
            self._scratch = BufferStore()
