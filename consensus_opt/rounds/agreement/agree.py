"""How a worker agrees with the others before each collective call (contract C3).

It runs a ``Check``, adopts the result, and aligns the ranks' parameters. A streamed round defers
the check, and sends it with its payload.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds.agreement import alignment
from consensus_opt.rounds.agreement.check import Check, neighbourhood
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.fixed_workers import FixedWorkers
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.state import Period, State
from consensus_opt.rounds.streaming import ahead
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.call_counter import CallCounter
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.transports.tensors import distinct
from consensus_opt.worker.handshake import (
    CALLS,
    FILE_CALLS,
    Agreement,
    Call,
    agreement,
    describe,
)

Sends = list[list[Tensor]]


class Owner(Protocol):
    """What :class:`Checks` needs of ``Keeper``."""

    context: Context
    state: State
    workers: FixedWorkers

    def assign(self, **changes: Any) -> None: ...
    def begin_period(self, clock: int, lr: float | None = None) -> None: ...
    def sends(self, at: State) -> Sends: ...
    def gather_in_node(self) -> None: ...
    def drop_flight(self) -> None: ...
    def reset_shared_state(self, why: str) -> None: ...
    def begin_call(self) -> None: ...
    def open_call_counter(self) -> None: ...
    def watch_parameters(self) -> None: ...


class Start(NamedTuple):
    """How a round starts: ``agreed`` is provisional if the ``check`` is deferred to its flight."""

    agreed: Agreement
    x: Buckets
    sends: Sequence[Tensor] = ()
    check: Check | None = None


class Deferred(NamedTuple):
    """A check that was sent with a round, and is resolved when that round has arrived."""

    check: Check
    flight: Flight


class Checks:
    """The checks of one worker. Callers of ``before_call`` and ``before_round`` hold the guard.

    Attributes:
        deferred: The check that was sent with the round in flight, and that round.
        counter: Counts the collective calls of a node whose ranks share their state.
        to_broadcast: New parameters, to which the next round gives rank 0's values.
        has_agreed: Whether this rank's clock is known to equal the others'.
        lead: Steps by which its next check moves all clocks on: it has loaded a later step alone.
        last_call: The call of this rank's last check.
    """

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self.deferred: Deferred | None = None
        self.counter: CallCounter | None = None
        self.to_broadcast: list[Tensor] = []
        self.has_agreed = False
        self.lead = 0
        self.last_call = Call.START
        self._knows_replicated = False  # whether shards were compared after some training

    @torch.no_grad()
    def start(self, tensors: Iterable[Tensor], if_resumed: bool = True, refusal: str = "") -> None:
        """Compare the ranks, and give them rank 0's values of the tensors in which they differ.

        Raises:
            ValueError: With the text of ``refusal``, if there is one and parameters differ.
        """
        owner = self._owner
        context = owner.context
        named = context.inventory.named(tensors)
        if context.transport.size == 1 and (context.ranks_per_node == 1 or context.is_elastic):
            return
        with context.guard.hold():
            agreed = self.before_call(Call.START, alignment.layouts(context, "start value", named))
            if not agreed.clocks_match and owner.state.launched is not None:
                owner.drop_flight()  # other workers have not loaded it, and would not send it
            if not agreed.clocks_match or owner.state.period == Period():
                owner.begin_period(agreed.clock, agreed.lr)
            owner.open_call_counter()
            if named and not context.inventory.is_named:
                alignment.check_order(context)
            if if_resumed or agreed.clock == 0:
                ordered = [named[name] for name in sorted(named)]
                unequal = alignment.differing(ordered, context.transport.levels())
                if refusal and any(each.requires_grad for each in unequal):
                    raise ValueError(refusal)
                self._broadcast(unequal)
            owner.watch_parameters()
            context.refresh()

    def before_call(self, call: Call, extra: Mapping[str, object] | None = None) -> Agreement:
        """Agree on a call other than a round; ``extra`` describes what else must be identical."""
        if call is not Call.START:  # the other ranks may still load before the first step
            self._owner.begin_call()
        self._resolve_deferred()
        self._owner.gather_in_node()
        at = self._owner.state
        lr = self._owner.context.engine.lr()
        text = describe(extra or {})
        self.last_call = call
        agreed = self._compare(self._check(call, at, text, [], lr), at)
        while agreed.is_void and call not in FILE_CALLS:
            at = self._after_void(at, agreed)
            agreed = self._compare(self._check(call, at, text, [], lr), at)
        if call not in FILE_CALLS:
            self._align(call, at)
        return agreed

    def before_round(self, call: Call, at: State, lr: float, may_go_ahead: bool) -> Start:
        """Agree on the round of step ``at.clock``, for which this rank proposes ``lr``."""
        owner = self._owner
        context = owner.context
        sends = owner.sends(at)
        parameters = context.participants(at.moved)
        x = parameters.x
        self.last_call = call
        is_routine = call is Call.STEP and self.has_agreed
        is_routine &= not (self.to_broadcast or self._must_find_replicated or self.lead)
        if may_go_ahead and is_routine and ahead.can_go_ahead(context, at, x):
            sizes = _sizes(at, sends)
            check = Check(context, at, call, parameters, sizes, sends, lr, is_ahead=True)
            check.on_end = owner.workers.after_payload
            x.load()
            return Start(agreement([check.own]), x, check=check)
        check = self._check(call, at, _sizes(at, sends), sends, lr, may_go_ahead)
        agreed = self._compare(check, at)
        if agreed.is_resent_alone and check.own.is_resent:
            return Start(agreed, x)
        while agreed.is_void and not may_go_ahead:
            at = self._after_void(at, agreed)
            agreed = self._compare(self._check(call, at, _sizes(at, sends), sends, lr), at)
        x = self._align(call, at)
        if sends and owner.context is not context:
            sends = owner.sends(at)
        if sends and not agreed.extras_match:
            sends = alignment.sent_by_all(context, sends)
        if agreed.call is Call.STEP and self.to_broadcast:
            named = context.inventory.named(self.to_broadcast)
            self._broadcast(distinct(named[name] for name in sorted(named)))
            self.to_broadcast = []
            if agreed.measurements is not None and not agreed.is_void:  # they are closer now
                again = self._compare(self._check(call, at, _sizes(at, sends), sends, lr), at)
                agreed = agreed._replace(measurements=again.measurements)
        x.load()
        return Start(agreed, x, [*each for each in sends])

    def wait(self) -> None:
        """Wait for the round in flight, and evaluate the check that was sent with it."""
        with self._owner.context.guard.hold():
            self._resolve_deferred()

    def _resolve_deferred(self) -> None:
        if self.deferred is None:
            return
        check, flight = self.deferred
        self.deferred = None
        flight.wait()
        if check.is_void():
            self._discard_round()
            self._owner.assign(period=check.period)  # so the round is due again
        agreed = self._result(check)
        self._adopt(agreed, check.own.clock)
        if not agreed.is_void:
            flight.note(agreed)
            period = self._owner.state.period._replace(last_round=agreed.clock, agreed_lr=agreed.lr)
            self._owner.assign(period=period, peak_lr=max(flight.start.peak_lr, agreed.lr))

    def _check(
        self, call: Call, at: State, extra: str, sends: Sends, lr: float, is_launch: bool = False
    ) -> Check:
        context = self._owner.context
        if self.lead and call not in FILE_CALLS:
            at = at._replace(clock=at.clock + self.lead)
            self.lead = 0
        return Check(context, at, call, context.participants(at.moved), extra, sends, lr, is_launch)

    def _compare(self, check: Check, at: State) -> Agreement:
        """Run a check now, and adopt its result."""
        context = self._owner.context
        is_routine = check.call is Call.STEP and self.has_agreed
        if is_routine and (mixing := neighbourhood(context, at)) is not None:
            agreed = check.among_neighbours(mixing)
        else:
            check.start()
            check.wait()
            if check.is_void():
                self._discard_round()
                ahead.send_filler(context, check.headers)
            check.end()
            agreed = self._result(check)
        if check.call not in FILE_CALLS:
            self._adopt(agreed, at.clock)
            # Only a round shows whose turn it is: another worker may hold one that this one lost.
            knows_turn = agreed.call is Call.STEP or not context.method.adds_differences
            self.has_agreed = (self.has_agreed or knows_turn) and not agreed.is_void
        return agreed

    def _result(self, check: Check) -> Agreement:
        """Return a check's agreement. If it raises or data has ended, ranks are out of step."""
        is_in_step = False
        try:
            agreed = check.result()
            is_in_step = all(CALLS[int(each.call)] is not Call.ENDED for each in check.headers)
            return agreed
        finally:
            if not is_in_step and self.counter is not None:
                self.counter.restart()

    def _discard_round(self) -> None:
        """Discard a round that went ahead, and the error feedback that it has changed."""
        self._owner.drop_flight()
        self._owner.assign(compressors=())

    def _after_void(self, at: State, agreed: Agreement) -> State:
        """Return the state with which to meet the others, who repeat their discarded round."""
        self._owner.workers.commit(lambda: None, background=False)
        at = at._replace(clock=agreed.clock, exchanges=agreed.exchanges)
        return at._replace(steering=self._owner.state.steering, compressors=(), has_arrived=False)

    def _adopt(self, agreed: Agreement, clock: int) -> None:
        """Adopt the largest clock of all workers, and reset state on which they disagree."""
        owner = self._owner
        owner.assign(clock=owner.state.clock + agreed.clock - clock, exchanges=agreed.exchanges)
        if not agreed.clocks_match:
            why = "ranks have loaded different steps, or the state of another worker"
            owner.reset_shared_state(why)
        if not agreed.extras_match:
            owner.assign(compressors=(), steering=SteeringState())

    @property
    def _must_find_replicated(self) -> bool:
        return self._owner.context.shards.size > 1 and not self._knows_replicated

    def _align(self, call: Call, at: State) -> Buckets:
        """Return the parameters in one order on all ranks; find those that shards replicate."""
        owner = self._owner
        parameters = owner.context.participants(at.moved)
        if call is Call.START or not parameters.is_ordered:
            owner.context = alignment.with_common_order(owner.context, set(parameters.named))
        if self._must_find_replicated:
            owner.context = alignment.with_replicated_parameters(owner.context)
            self._knows_replicated = owner.state.clock > 0
        return owner.context.participants(at.moved).x

    def _broadcast(self, tensors: Sequence[Tensor]) -> None:
        context = self._owner.context
        broadcast(context.transport, context.cut(tensors))


def _sizes(at: State, sends: Sends) -> str:
    """Describe the state that decides on the lengths of a round's messages."""
    in_flight = at.model_compressor.in_flight() if at.model_compressor else []
    return str([at.has_arrived, *map(len, [at.compressors, *sends]), *at.steering, in_flight])
