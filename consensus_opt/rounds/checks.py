"""How a worker with local steps agrees with the others before each collective call (contract C3).

The ranks also have to agree on the round in flight and on the state of their error feedback. A
streamed round defers its check, and sends it with its payload.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Protocol

from torch import Tensor

from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds.check import RoundCheck, neighbourhood
from consensus_opt.rounds.collectives import RoundCollectives
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.pending_round import PendingRound
from consensus_opt.rounds.state import Period, RoundState
from consensus_opt.rounds.streaming import ahead
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.call_counter import CallCounter
from consensus_opt.transports.tensors import distinct
from consensus_opt.worker import alignment
from consensus_opt.worker.checks import Checks, Owner
from consensus_opt.worker.handshake import CALLS, FILE_CALLS, Agreement, Call, agreement, describe
from consensus_opt.worker.parameters import Named

Sends = list[list[Tensor]]


class RoundOwner(Owner, Protocol):
    """What :class:`RoundChecks` needs of ``Rounds``."""

    context: RoundContext
    state: RoundState
    collectives: RoundCollectives

    def begin_period(self, clock: int, lr: float | None = None) -> None: ...
    def sends(self, at: RoundState) -> Sends: ...
    def gather_in_node(self) -> None: ...
    def drop_pending(self) -> None: ...
    def reset_shared_state(self, why: str) -> None: ...
    def open_call_counter(self) -> None: ...
    def watch_parameters(self) -> None: ...


class Start(NamedTuple):
    """The start of a round, as the ranks have agreed on it.

    ``x`` are the parameters, and ``sends`` the tensors that extensions add. ``check`` is set only
    if the check is deferred, and travels with the payload; ``agreed`` is provisional then.
    """

    agreed: Agreement
    x: Buckets
    sends: Sequence[Tensor] = ()
    check: RoundCheck | None = None


class Deferred(NamedTuple):
    """A check that was sent with a round, and is resolved when that round has arrived."""

    check: RoundCheck
    pending: PendingRound


class RoundChecks(Checks):
    """The checks of one worker. Callers of ``before_call`` and ``before_round`` hold the guard.

    Attributes:
        deferred: The check that was sent with the round in flight, and that round.
        counter: Counts the collective calls of a node whose ranks share their state.
        to_broadcast: New parameters, which the next round broadcasts from rank 0.
        has_agreed: Whether this rank's clock is known to equal the others'.
        lead: The number of steps by which this rank's next check moves all clocks on. It is
            positive after this rank alone has loaded the state of a later step.
        last_call: The call of this rank's last check.
    """

    _owner: RoundOwner

    def __init__(self, owner: RoundOwner) -> None:
        super().__init__(owner)
        self.deferred: Deferred | None = None
        self.counter: CallCounter | None = None
        self.to_broadcast: list[Tensor] = []
        self.has_agreed = False
        self.lead = 0
        self.last_call = Call.START

    def _agree_on_start(self, named: Named) -> Agreement:
        owner = self._owner
        agreed = super()._agree_on_start(named)
        if not agreed.clocks_match and owner.state.launched is not None:
            owner.drop_pending()  # other workers have not loaded it, and would not send it
        if not agreed.clocks_match or owner.state.period == Period():
            owner.begin_period(agreed.clock, agreed.lr)
        owner.open_call_counter()
        return agreed

    def _take_values_of_rank_0(self, named: Named | None, refusal: str) -> None:
        super()._take_values_of_rank_0(named, refusal)
        self._owner.watch_parameters()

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
            self._align(call, at.moved)
        return agreed

    def before_round(self, call: Call, at: RoundState, lr: float, may_go_ahead: bool) -> Start:
        """Agree on the round of step ``at.clock``, for which this rank proposes ``lr``.

        With ``may_go_ahead`` the round will run in the background, and its check may be deferred.
        """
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
            check = RoundCheck(context, at, call, parameters, sizes, sends, lr, is_ahead=True)
            check.on_end = owner.collectives.after_payload
            x.load()
            return Start(agreement([check.own]), x, check=check)
        check = self._check(call, at, _sizes(at, sends), sends, lr, may_go_ahead)
        agreed = self._compare(check, at)
        if agreed.is_resent_alone and check.own.is_resent:
            return Start(agreed, x)
        while agreed.is_void and not may_go_ahead:
            at = self._after_void(at, agreed)
            agreed = self._compare(self._check(call, at, _sizes(at, sends), sends, lr), at)
        x = self._align(call, at.moved)
        if sends and owner.context is not context:
            sends = owner.sends(at)
        if sends and not agreed.extras_match:
            sends = alignment.sent_by_all(context, sends)
        if agreed.call is Call.STEP and self.to_broadcast:
            named = context.inventory.named(self.to_broadcast)
            self._broadcast(distinct(named[name] for name in sorted(named)))
            self.to_broadcast = []
            # The broadcast has brought the workers closer, so they measure again.
            if agreed.measurements is not None and not agreed.is_void:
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
        check, pending = self.deferred
        self.deferred = None
        pending.wait()
        if check.is_void():
            self._discard_round()
            self._owner.assign(period=check.period)  # so the round is due again
        agreed = self._result(check)
        self._adopt(agreed, check.own.clock)
        if not agreed.is_void:
            pending.note(agreed)
            period = self._owner.state.period._replace(last_round=agreed.clock, agreed_lr=agreed.lr)
            self._owner.assign(period=period, peak_lr=max(pending.start.peak_lr, agreed.lr))

    def _check(
        self,
        call: Call,
        at: RoundState,
        extra: str,
        sends: Sends,
        lr: float,
        is_launch: bool = False,
    ) -> RoundCheck:
        context = self._owner.context
        if self.lead and call not in FILE_CALLS:
            at = replace(at, clock=at.clock + self.lead)
            self.lead = 0
        return RoundCheck(
            context, at, call, context.participants(at.moved), extra, sends, lr, is_launch
        )

    def _compare(self, check: RoundCheck, at: RoundState) -> Agreement:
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
            # Only a round shows which part is to be sent next: another worker may still hold a
            # round that this worker has lost.
            knows_turn = agreed.call is Call.STEP or not context.method.adds_differences
            self.has_agreed = (self.has_agreed or knows_turn) and not agreed.is_void
        return agreed

    def _result(self, check: RoundCheck) -> Agreement:
        """Return a check's agreement.

        If the check raises, or a rank has run out of data, the ranks of a node may have made
        different numbers of calls. The call counter is restarted then.
        """
        is_in_step = False
        try:
            agreed = check.result()
            is_in_step = all(CALLS[int(header.call)] is not Call.ENDED for header in check.headers)
            return agreed
        finally:
            if not is_in_step and self.counter is not None:
                self.counter.restart()

    def _discard_round(self) -> None:
        """Discard a round that went ahead, and the error feedback that it has changed."""
        self._owner.drop_pending()
        self._owner.assign(compressors=())

    def _after_void(self, at: RoundState, agreed: Agreement) -> RoundState:
        """Return the state for the next check, in which the others repeat their void round."""
        self._owner.collectives.commit(lambda: None, background=False)
        at = replace(at, clock=agreed.clock, exchanges=agreed.exchanges)
        return replace(at, steering=self._owner.state.steering, compressors=(), has_arrived=False)

    def _adopt(self, agreed: Agreement, clock: int) -> None:
        """Adopt the largest clock of all workers, and reset state on which they disagree."""
        owner = self._owner
        owner.assign(clock=owner.state.clock + agreed.clock - clock, exchanges=agreed.exchanges)
        if not agreed.clocks_match:
            why = "ranks have loaded different steps, or the state of another worker"
            owner.reset_shared_state(why)
        if not agreed.extras_match:
            owner.assign(compressors=(), steering=SteeringState())


def _sizes(at: RoundState, sends: Sends) -> str:
    """Describe the state that determines the lengths of a round's messages, for the header."""
    in_flight = at.model_compressor.in_flight() if at.model_compressor else []
    return str([at.has_arrived, *map(len, [at.compressors, *sends]), *at.steering, in_flight])
