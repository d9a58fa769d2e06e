"""``Rounds`` counts steps, runs a round when one is due, and alone assigns state and context.

``self.state`` is always the present. ``at`` and ``start`` are copies with the clock of one round,
which is a step ahead with ``overlap``, and behind where a resumed run repeats a round.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, cast

import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.methods import Method
from consensus_opt.rounds import statistics as measured
from consensus_opt.rounds.agree import (
    agree,
    check_order,
    layouts,
    sent_by_all,
    with_order,
    with_whole,
)
from consensus_opt.rounds.buffers import Kept
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates, extensions_of
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.fixed_workers import FixedWorkers
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.guard import Guard
from consensus_opt.rounds.handshake import Agreement, Call, Description, describe
from consensus_opt.rounds.monitoring import unaveraged as strays
from consensus_opt.rounds.monitoring.telemetry import Sink, tell
from consensus_opt.rounds.parameters import Inventory, Named
from consensus_opt.rounds.plan import is_due, plan
from consensus_opt.rounds.state import NO_STEPS, Period, State
from consensus_opt.rounds.state_dict import format as saved
from consensus_opt.rounds.write_back import BackgroundFlight, flight_of
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compression import check_transport
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.transports.tensors import distinct
from consensus_opt.transports.transport import SoloTransport, Transport


class Rounds(FixedWorkers):
    """The rounds of one worker, which is alone until :meth:`connect`.

    Attributes:
        context: Method, tensors and transports.
        state: All that a checkpoint holds.
        sinks: Called with a record after each round.
        bytes_sent: Payload that this process sent in all rounds.
    """

    def __init__(self, inventory: Inventory, method: Method) -> None:
        solo = SoloTransport()
        self.context = Context(inventory.engine, method, inventory, solo, solo, Guard(solo, solo))
        self.state = State(Kept())
        self.sinks: Sequence[Sink] = ()
        self.bytes_sent = 0
        self._extensions = extensions_of(method)
        self._flight: BackgroundFlight | None = None
        self._copies = Kept()  # memory that background rounds reuse
        self._added: list[Tensor] = []  # get rank 0's values in the next round
        self._strays = Named()
        self._sent, self._waited = 0, 0.0  # bytes before the current round, and seconds in it
        self._uses_gradients = self._measures = False  # in all steps; still in this one
        self._knows_pieces = False  # whether pieces were compared after some training
        self._has_stepped = False  # since the start or the last load
        self._has_agreed = False  # whether this rank's clock is known to equal the others'

    def _assign(self, **changes: Any) -> None:
        self.state = self.state._replace(**changes)

    # ------------------------------------------------------------------ a round

    def _run(self, clock: int, background: bool, call: Call = Call.STEP) -> Call:
        """Run the round of step ``clock``: agree, plan, transfer, apply."""
        if self._flight is not None:
            self.apply_flight()
        self._sent, waited = self.context.traffic()
        with record_function("consensus_opt::round"), torch.no_grad(), self.context.guard.hold():
            agreed, x, sends = self._agree(call, self.state._replace(clock=clock))
            if agreed.call is not Call.STEP:
                return agreed.call
            self._assign(period=Period(agreed.clock, agreed.lr, self.context.engine.lr()))
            start = self.state._replace(clock=agreed.clock, launched=None)
            snapshot = None
            if background and self.context.method.delay > 1:
                snapshot = start.kept.copy_of("snapshot", x)
            flight = self._launch(start, x, sends, background, snapshot)
            parts = self.context.method.parts  # a layer just frozen needs rounds of all of them
            if parts is None or (start.exchanges + 1) % (8 * parts.number) == 0:
                self._assign(moved=frozenset())
            if not background:
                self._apply(flight)
        self._waited = self.context.traffic()[1] - waited
        if not background:
            self._report(flight)
        return Call.STEP

    def _launch(
        self,
        start: State,
        x: Buckets,
        sends: list[Tensor],
        background: bool,
        snapshot: Buckets | None,
    ) -> Flight:
        """Plan the round that begins from ``start``, and send its first buckets."""
        context = self.context
        planned = plan(context, start, snapshot or x)
        for extension in self._extensions:
            extension.before_round(context, start)
        if background or context.method.parts:
            kind = flight_of(context.method, planned)
            flight: Flight = kind(context, start, planned, x, snapshot, self._copies)
        else:
            flight = Flight(context, start, planned, x)
        self._flight = cast(BackgroundFlight, flight) if background else None
        if "compressions" in planned.changes:
            start = start._replace(has_arrived=False)
        self._assign(**planned.changes, launched=start if background else None)
        flight.launch(self.state, sends)
        return flight

    def _apply(self, flight: Flight) -> None:
        """Wait for a round's messages, let extensions correct its result, and write parameters."""
        context, diagnostics = self.context, self.context.diagnostics
        flight.drain()
        with flight.applying() as parameters:
            for extension in self._extensions:
                self._assign(**extension.after_round(context, self.state, flight.plan, flight.x))
        context.refresh()
        exchanges = self.state.exchanges + flight.plan.outcome.exchanges
        self._assign(rounds=self.state.rounds + 1, exchanges=exchanges)
        if diagnostics.watched is not None:
            diagnostics.watch(parameters.rows)
        diagnostics.pace.begin(self.state.clock, parameters.device)

    def _report(self, flight: Flight) -> None:
        sent = self.context.traffic()[0] - self._sent
        self.bytes_sent += sent
        for sink in self.sinks:
            tell(sink, flight.record(self.state, sent, self._waited))
        if self.state.rounds <= 2 or self.state.rounds % 32 == 0:  # it walks the whole model
            self._strays = strays.check(self.context, self._strays)

    def _agree(
        self, call: Call, at: State, beside: Description | None = None
    ) -> tuple[Agreement, Buckets, list[Tensor]]:
        """Agree with the others on a call at ``at.clock``; also return what a round would send.

        This is the one place where the others change the state: the furthest clock wins.
        """
        context, parts = self.context, self.context.participants(at.moved)
        sends = self._sends(at) if beside is None else []
        sizes = [at.has_arrived, *map(len, [at.compressions, *sends])]
        text = str(sizes) if beside is None else describe(beside)
        agreed = agree(context, at, call, parts, text, sends, self._has_agreed)
        self._assign(clock=self.state.clock + agreed.clock - at.clock, exchanges=agreed.exchanges)
        self._has_agreed = True
        if not agreed.together:
            self._reset("ranks have loaded different steps, or the state of another worker")
        if call is Call.START or not parts.is_ordered:
            self.context = with_order(self.context, parts.names)
        if context.shards.size > 1 and not self._knows_pieces:
            self.context, self._knows_pieces = with_whole(self.context), self.state.clock > 0
        if self.context is not context:
            parts, sends = self.context.participants(at.moved), sends and self._sends(at)
        if not agreed.alike:
            sends = sends and sent_by_all(context, sends)
            self._assign(compressions=())
        if agreed.call is Call.STEP and self._added:
            self._broadcast(context.inventory.named(self._added))
            self._added = []
        parts.x.load()
        return agreed, parts.x, list(chain(*sends))

    def _sends(self, at: State) -> list[list[Tensor]]:
        return [
            each for extension in self._extensions for each in extension.sends(self.context, at)
        ]

    # ------------------------------------------------------------------ a step

    def before_update(self, step: Step) -> None:
        """Apply a background round that is due; with ``mix_first``, run this step's round."""
        method = self.context.method
        if not self._has_stepped:
            self._first_step()
        for extension in self._extensions:
            extension.before_step(self.context, self.state, step)
        if self._flight is None and self.state.launched is not None:
            self._repeat(self.state.launched)
        self._measures = self._uses_gradients
        if self._measures and step.has_gradients:
            self._measure_gradients()
        if self._flight and self.state.clock + 1 >= self._flight.plan.clock + method.delay:
            self.apply_flight()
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
        self._assign(clock=self.state.clock + 1)
        if context.method.timing.uses_lr:
            self._assign(period=self.state.period.at(context.engine.lr()))
        if due:
            self._run(self.state.clock, context.method.delay > 0 and context.join is None)

    def skip_step(self) -> None:
        """Count a step without a round, which faster workers take and this one does not."""
        self._assign(clock=self.state.clock + 1)

    def _first_step(self) -> None:
        """Keep where the workers start from: until now a model may have been loaded."""
        context, method = self.context, self.context.method
        method.control.validate(context.total_steps)
        self._has_stepped, self._strays = True, strays.norms(context)
        if method.keeps and (context.transport.size > 1 or context.is_elastic):
            x = context.participants(self.state.moved).x
            x.load()
            for name in method.keeps:
                self.state.kept.get(name, x)

    def _mark_moved(self) -> None:
        """Note which parameters train: they are in the next round, even if frozen by then."""
        found = enumerate(self.context.engine.parameters())
        trained = {i for i, p in found if p.requires_grad or p.grad is not None}
        self._assign(moved=self.state.moved | trained)
        if not self.context.inventory.is_announced:
            self.context.inventory.announce()

    def _measure_gradients(self) -> None:
        if (squared := measured.gradients_of_step(self.context)) is not None:
            self._assign(gradients=measured.with_step(self.state.gradients, squared))
            self._measures = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def report_loss(self, loss: Any) -> None:
        """Add the loss of a step to the sum, where the method asks for it."""
        if self.context.method.weighs_by == "loss":
            own = measured.loss_of_step(self.context, loss)
            self._assign(loss=measured.with_step(self.state.loss, own))

    # ------------------------------------------------------------------ a round in flight

    def drain(self) -> None:
        """Wait for the messages of the background round."""
        with self.context.guard.hold():
            pass

    def apply_flight(self) -> None:
        """Apply the background round now, if there is one; a collective call."""
        flight, self._flight = self._flight, None
        if flight is None:
            return
        self._assign(launched=None)
        flight.check_unchanged()
        begun = time.perf_counter()
        # An evaluation may call this in inference mode, and what is made here is written later.
        with torch.inference_mode(False), torch.no_grad(), self.context.guard.hold():
            self._waited += time.perf_counter() - begun
            self._apply(flight)
        self._report(flight)

    def _repeat(self, launched: State) -> None:
        """Launch the round again that was in flight when the loaded state was saved."""
        self._sent, self._waited = self.context.traffic()[0], 0.0
        with torch.no_grad(), self.context.guard.hold():
            names = "period", "moved", "gradients", "loss", "has_arrived"
            then = {name: getattr(launched, name) for name in names}
            agreed, x, sends = self._agree(
                Call.STEP, self.state._replace(**then, clock=launched.clock)
            )
            now = self.state
            start = now._replace(**then, clock=agreed.clock, launched=None)
            snapshot = now.kept.get("snapshot", x) if self.context.method.delay > 1 else None
            self._launch(start, x, sends, True, snapshot)
            self._assign(gradients=now.gradients, loss=now.loss)  # those of later steps

    def accept_writes(self) -> None:
        """Tell the background round that ``averaged()`` has restored the parameters."""
        if self._flight is not None:
            self._flight.accept_writes()

    def drop_flight(self) -> None:
        """Drop the background round and the last sketches: parameters were replaced."""
        self._flight = None
        self._assign(launched=None, drift=self.state.drift._replace(rows=None))

    # ------------------------------------------------------------------ other collective calls

    def handshake(self, call: Call, beside: Description | None = None) -> Agreement:
        """Open a collective call that is no round; the caller holds the guard."""
        return self._agree(call, self.state, beside or {})[0]

    def answer(self) -> Call:
        """Answer without data the others' next handshake, and round; return what they called."""
        if not self._has_stepped:
            self._first_step()
        call = self._run(self.state.clock, background=False, call=Call.ENDED)
        if call is Call.STEP and self.context.method.overlap and self.context.join is None:
            self._assign(clock=self.state.clock - 1)  # the others have not taken that step yet
        return call

    @torch.no_grad()
    def start(self, tensors: Iterable[Tensor], if_resumed: bool = True) -> None:
        """Compare the ranks, and give all of them rank 0's values of the tensors."""
        context, named = self.context, self.context.inventory.named(tensors)
        if context.transport.size == 1:
            return
        with context.guard.hold():
            agreed = self.handshake(Call.START, layouts(context, "start value", named))
            if not agreed.together or self.state.period == Period():
                self._assign(period=Period(agreed.clock, agreed.lr, context.engine.lr()))
            if named and not context.inventory.is_named:
                check_order(context)
            if if_resumed or agreed.clock == 0:
                self._broadcast(named)
            if not context.transport.batch:
                context.diagnostics.watch(self.context.participants(self.state.moved).x.rows)
            context.refresh()

    def broadcast_later(self, tensors: Iterable[Tensor]) -> None:
        """Give all ranks rank 0's values of new parameters in the next round."""
        self._added += tensors

    def _broadcast(self, named: Named) -> None:
        tensors = distinct(named[name] for name in sorted(named))
        broadcast(self.context.transport, self.context.cut(tensors))

    # ------------------------------------------------------------------ other workers or weights

    def configure(self, **settings: Any) -> None:
        """Replace fields of the context."""
        self.context = replace(self.context, **settings)

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        """Use this transport from now on, and the same ``shards`` as before if none are given."""
        method, shards = self.context.method, shards or self.context.shards
        method.validate(transport.size)
        check_transport(transport, method.compress, hasattr(method.average, "topology"))
        self.configure(transport=transport, shards=shards, guard=Guard(transport, shards))
        has_rounds = transport.size > 1 or self.context.is_elastic
        self._uses_gradients = method.uses_gradients and has_rounds
        if restarted:
            self._reset_workers("the workers were restarted")
            self._assign(period=Period())
        self._adopt(transport.size, transport.rank)

    def save(self) -> dict[str, Any]:
        """Return the state for a checkpoint; other ranks need not call it."""
        launched = self.state.launched
        if self._flight is not None and launched is not None:
            launched = self._flight.saved(launched)
        return saved.to_dict(self.context, self.state._replace(launched=launched))

    def load(self, state: dict[str, Any]) -> None:
        """Go on from what :meth:`save` returned, in this release or an earlier one."""
        before, self.state = self.state, saved.from_dict(self.context, state)
        self._flight, self._has_stepped = None, False
        self.context.inventory.announce()
        if self.state.clock != before.clock:
            self.context.diagnostics.watch(None)
        if before.workers is not None:
            self._adopt(before.workers, before.worker)

    def reset_memory(self) -> None:
        """Drop all that belongs to the weights before: others were loaded without a state."""
        self.drop_flight()
        self._assign(kept=Kept(), outer=None, compressions=())
        control_variates.reset(self.context.engine.state)
        self._has_stepped = False

    def _adopt(self, workers: int, worker: int | None) -> None:
        """Make the state that of this worker among so many."""
        if self.state.workers not in (None, workers):
            self._reset_workers(f"the state is of {self.state.workers} workers, not {workers}")
        elif self.state.worker != worker and self.context.method.remembers_others:
            self._assign(exchanges=0)  # the next handshake shows it, and all ranks reset
        self._assign(workers=workers, worker=worker)
        self._has_agreed = False

    def _reset_workers(self, why: str) -> None:
        self._reset(why, self.state.launched is not None)
        self.drop_flight()
        self._assign(exchanges=0, gradients=NO_STEPS, loss=NO_STEPS)
        control_variates.reset(self.context.engine.state)

    def _reset(self, why: str, drops_flight: bool = False) -> None:
        """Drop what holds only for workers with a common past, and say so."""
        state, has_variates = self.state, self.context.method.state == "control_variates"
        lost = {
            "the control's memory": state.memory,
            "the references of compression": any(each.kept for each in state.compressions),
            "the control variates": has_variates and state.has_common_past,
            "the round in flight": drops_flight,
        }
        if names := [name for name, there in lost.items() if there]:
            saved.warn_of_loss(" and ".join(names), why)
        self.state = state.reset()
