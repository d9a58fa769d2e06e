"""``Rounds`` among members that change.

After a failure, a round in the foreground is undone and repeated among the living, and so is any
other collective call. A round in the background has only mixed copies, and is dropped. Newcomers
are admitted between two steps, so that they begin where the body of the loop begins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from torch import Tensor

from consensus_opt.elastic import handover, machine
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.store import Address
from consensus_opt.elastic.waiter import Interrupted
from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import Kept
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.extensions.drift import DriftMeter
from consensus_opt.rounds.fixed_workers import Result, Undo
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.handshake import Call
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.state import Changes, Period, State
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.transport import Transport


class _NotCommitted(Exception):
    """The members have decided that the round in the foreground does not count."""


class ElasticRounds(Rounds):
    """The rounds of one machine, which is alone until its :meth:`loop` begins."""

    def __init__(self, inventory: Inventory, method: Method, address: str) -> None:
        super().__init__(inventory, method)
        self.configure(is_elastic=True)
        machine.check(self.context)
        self._address = Address.parse(address)
        self._extensions = [_Drift() if type(e) is DriftMeter else e for e in self._extensions]
        self._backups: list[tuple[Buckets, Buckets]] = []  # what a round overwrites, and its copy
        self._has_entered = self._is_nested = self._has_raised = False

    def find_transport(self, timeout: float | None, replica_size: int | None) -> Transport:
        """Connect the ranks of this machine; the other machines are met in the loop."""
        timeout = TIMEOUT if timeout is None else timeout
        local = machine.connect_ranks(self.context, replica_size, timeout)
        self._job = Job(self._address, local, timeout)
        return self._job.transport

    # ------------------------------------------------------------------ the loop

    def loop(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> Iterator[int]:
        job = self._job
        self._enter(optimizer, stop, stateful)
        while True:
            if job.roster is None:
                self._join(optimizer, stateful)
            elif self.state.clock >= stop:
                self.atomically(lambda: None)  # a machine that was left out learns it here
                if job.roster is not None:
                    job.membership.say(has_ended=True)
                    return
            elif job.progress.has_newcomers:
                self._admit(optimizer, stateful)
            else:
                yield self.state.clock

    def _enter(self, optimizer: handover.Optimizer, stop: int, stateful: Sequence[Any]) -> None:
        if self._has_entered:
            machine.refuse("a second loop over steps()", "write one loop over all epochs")
        handover.encode(handover.state_of(optimizer, stateful), [])  # it raises now, if ever
        description = machine.description(self.context, self._job, stop, stateful)
        device = machine.device_of_messages(self.context, self._job)
        self._job.open(description, self.state.clock, device)
        self._has_entered = True

    def _join(self, optimizer: handover.Optimizer, stateful: Sequence[Any]) -> None:
        """Wait for a roster with this machine, and take worker 0's state."""
        job = self._job
        self._raise_error()
        optimizer.train()
        self.drop_flight()
        job.meet("join")
        self._follow()
        while job.roster is not None:  # after a failure only the first machines are still members
            if self._hand_over(optimizer, stateful, is_new=job.transport.rank > 0):
                return

    def _admit(self, optimizer: handover.Optimizer, stateful: Sequence[Any]) -> None:
        """Meet the newcomers, and give them the mean model; if that fails, they ask again."""
        job = self._job
        optimizer.train()  # the body of the loop may have ended in eval()
        self.apply_flight()
        with optimizer.averaged():
            while job.roster is not None:
                roster = job.meet("admit")
                self._follow()
                if roster is not None and roster.joining is not None:
                    self._hand_over(optimizer, stateful, is_new=False)
                    return

    def _hand_over(
        self, optimizer: handover.Optimizer, stateful: Sequence[Any], is_new: bool
    ) -> bool:
        job, received = self._job, dict[str, Any]()
        across, own = job.transport.levels()[-1], handover.state_of(optimizer, stateful)
        is_complete = job.attempt(lambda: received.update(handover.broadcast(across, own, is_new)))
        counts = job.commit(is_complete)
        job.note(has_newcomers=False)
        self._added = [] if counts else self._added
        if counts and is_new and "error" in received:
            job.give_up(TypeError(received["error"]))
        elif counts and is_new:
            handover.load(received, optimizer, stateful)
            self.configure(order=received["order"])
            self._assign(exchanges=received["optimizer"]["consensus"]["exchanges"])
        if self.state.period == Period():
            self._assign(period=Period(self.state.clock, *2 * [self.context.engine.lr()]))
        self._follow()
        return counts

    # ------------------------------------------------------------------ a round

    def _run(self, clock: int, background: bool, call: Call = Call.STEP) -> Call:
        self.apply_flight()
        job, run = self._job, partial(super()._run, clock, background, call)
        while job.roster is not None and clock != job.roster.progress.in_flight:
            state, order, added = self.state, self.context.order, self._added
            counts = self._start(run, clock) if background else self._complete(run)
            if not counts:
                self.state, self._flight, self._added = state, None, added
                self.configure(order=order)
            self._follow()
            if counts:
                return call
        self._assign(period=Period(clock, *2 * [self.context.engine.lr()]))
        return call

    def _complete(self, run: Callable[[], object]) -> bool:
        """Run a round in the foreground, whose vote is in ``_apply``; tell whether it counts."""
        try:
            run()
        except Interrupted:
            return self._job.commit(self._job.is_complete(False))
        except _NotCommitted:
            return False
        finally:
            for values, copy in self._backups:
                values.copy_(copy)
            self._backups = []
        return True

    def _start(self, run: Callable[[], object], clock: int) -> bool:
        """Launch a round in the background, whose vote is in ``drain``."""
        self._job.note(in_flight=clock)
        if self._job.attempt(run):
            return True
        self.context.transport.abandon()
        with suppress(Interrupted):
            super().drain()
        return self._job.commit(False)

    def _launch(
        self, start: State, x: Buckets, sends: list[Tensor], background: bool, *others: Any
    ) -> Flight:
        self._is_background, self._launched_on = background, self.context.transport
        if not background and self.context.method.parts is None:  # it mixes in place
            keeps = getattr(self.context.method.average, "keeps", ())
            written = {"": x, **{name: start.kept.get(name, x) for name in keeps}}
            written |= {"sends": self.context.cut(sends)} if sends else {}
            self._backups = [(each, self._copies.copy_of(n, each)) for n, each in written.items()]
        return super()._launch(start, x, sends, background, *others)

    def _apply(self, flight: Flight) -> None:
        if not self._is_background:
            if not self._job.commit(self._job.attempt(flight.drain)):
                raise _NotCommitted
            self._backups = []
        with ExitStack() as stack:
            # A machine's ranks may still share the result, whatever has become of other machines.
            if isinstance(transport := self._launched_on, HierarchicalTransport):
                stack.callback(setattr, transport, "inside", transport.inside)
                transport.inside = self._job.local
            super()._apply(flight)

    def drain(self) -> None:
        """Wait for the round in flight, and keep or drop it together with all members."""
        job = self._job
        if job.roster is not None and job.progress.in_flight:
            if not job.commit(job.attempt(super().drain)):
                self.drop_flight()
            self._follow()

    def apply_flight(self) -> None:
        self.drain()
        super().apply_flight()

    def _repeat(self, launched: State) -> None:
        self.drop_flight()

    # ------------------------------------------------------------------ other collective calls

    def atomically(self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        job, results = self._job, list[Result]()
        self.drain()
        while job.roster is not None and not self._is_nested:
            if undo is not None and self._flight is None:
                self._copies = Kept()  # the mean model needs a copy of its own
            with ExitStack() as failure:
                failure.callback(self.configure, order=self.context.order)
                if undo is not None:
                    failure.callback(undo())
                self._is_nested = True
                try:
                    counts = job.commit(job.attempt(lambda: results.append(call())))
                finally:
                    self._is_nested = False
                if counts:
                    failure.pop_all()
            self._follow()
            if counts:
                return results[-1]
        if not self._has_raised:  # after that, the user may evaluate and save alone
            self._raise_error()
        return call()

    @property
    def is_left_out(self) -> bool:
        return self._has_entered and self._job.roster is None and self._job.error is None

    # ------------------------------------------------------------------ other members

    def _follow(self) -> None:
        """Go on among the members of the latest roster, or alone."""
        job, transport = self._job, self._job.transport
        if transport is not self.context.transport:
            self._sent += transport.traffic()[0] - self.context.traffic()[0]
            self.connect(transport)
            self.state = self.state.reset()._replace(launched=None)  # no load could repeat it
            self.context.diagnostics.paces = {}
            control_variates.reset(self.context.engine.state)
        if self.is_left_out and job.membership.record.has_ended:
            job.error = PeerError("the others have ended the job without this machine")
        if job.error is not None:
            self._has_stepped = False

    def _raise_error(self) -> None:
        """Raise if this machine is outside for good; never inside a step, whose end is due."""
        if self._job.error is not None:
            self._has_raised = True
            raise self._job.error

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        if not hasattr(self, "_job") or transport is not self._job.transport:
            machine.refuse(
                f"{transport!r}, whose ranks are fixed (as in FSDP, DeepSpeed, Horovod and MPI)",
                "write ConsensusOptimizer(optimizer, method, model=model) under torchrun",
            )
        self._assign(workers=transport.size, worker=transport.rank)
        super().connect(transport)

    def configure(self, **settings: Any) -> None:
        if settings.get("join"):
            machine.refuse("join()", "let a machine without data exit")
        super().configure(**settings)

    def _first_step(self) -> None:
        self._raise_error()
        if not self._has_entered:
            machine.refuse(
                "step() outside of steps(), where each machine would train alone",
                "use one ConsensusOptimizer, in 'for step in optimizer.steps(total, scheduler):'",
            )
        super()._first_step()


class _Drift(DriftMeter):
    """Leaves a round unmeasured whose members have changed since it was committed."""

    def after_round(self, context: Context, state: State, plan: Plan, x: Buckets) -> Changes:
        with suppress(Interrupted):
            if state.has_common_past:
                return super().after_round(context, state, plan, x)
        return {}
