"""Takes back a load or a reset that only some ranks of a node have made.

The method's state belongs to a node, whose ranks share each message and have to apply the same
rounds. So a load or a reset of that state counts only if all ranks of the node make it before their
next collective call. Otherwise new weights are a write like any other. The inner optimizer keeps
what was loaded, as under DistributedDataParallel.
"""

from dataclasses import replace
from typing import NamedTuple

from consensus_opt.rounds.checks import Deferred, RoundChecks
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.pending_round import PendingRound
from consensus_opt.rounds.state import RoundState
from consensus_opt.transports.call_counter import call_counter
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.worker.saved_state import warn_of_loss


class Replaced(NamedTuple):
    """What a load or a reset has replaced, and the other ranks of the node may still have."""

    state: RoundState
    pending: PendingRound | None
    has_stepped: bool
    deferred: Deferred | None
    has_agreed: bool
    watched: int | None
    variates: control_variates.Variates


class LoneLoads:
    """Keeps what was replaced until the next collective call, which shows whether that counts."""

    def __init__(self, checks: RoundChecks) -> None:
        self._checks = checks
        self._replaced: Replaced | None = None

    def open_counter(self, context: RoundContext, state: RoundState) -> None:
        """Start to count the node's collective calls, if its ranks share their state.

        This follows the check at the start, in which ranks that have not loaded adopt the loaded
        clock. So the state that is kept for taking the load back adopts that clock too.
        """
        if (replaced := self._replaced) is not None:
            adopted = {name: getattr(state, name) for name in ("clock", "exchanges", "period")}
            self._replaced = replaced._replace(state=replace(replaced.state, **adopted))
        if self._checks.counter is None and context.ranks_per_node > 1 and not context.is_elastic:
            self._checks.counter = call_counter(context.transport.levels()[0])

    def forget_node(self) -> None:
        self._checks.counter = None
        self._replaced = None

    def keep(
        self,
        context: RoundContext,
        state: RoundState,
        pending: PendingRound | None,
        has_stepped: bool,
    ) -> None:
        """Remember what a load or a reset is about to replace."""
        if self._checks.counter is not None and self._replaced is None:
            self._replaced = Replaced(
                state,
                pending,
                has_stepped,
                self._checks.deferred,
                self._checks.has_agreed,
                context.diagnostics.watched,
                control_variates.of(context.engine.state),
            )

    def enter_call(self, context: RoundContext, state: RoundState) -> Replaced | None:
        """Count a collective call, and decide whether a load or a reset before it counts.

        If not all ranks of the node have made it, return what has to be restored; otherwise None.
        """
        replaced = self._replaced
        self._replaced = None
        if (counter := self._checks.counter) is None:
            return None
        if replaced is None:
            counter.enter()
            return None
        return None if counter.do_all_ask() and _has_turn_of_node(context, state) else replaced

    def take_back(self, context: RoundContext, replaced: Replaced, loaded_clock: int) -> None:
        """Undo a load or a reset, and warn if it was the load of another step.

        The caller restores ``state``, ``pending`` and ``has_stepped``, which belong to ``Rounds``.
        """
        self._checks.deferred = replaced.deferred
        self._checks.has_agreed = replaced.has_agreed
        context.diagnostics.watched = replaced.watched
        control_variates.restore(context.engine.state, replaced.variates)
        self._checks.lead = max(self._checks.lead, loaded_clock - replaced.state.clock)
        if loaded_clock != replaced.state.clock:
            warn_of_loss(
                f"the method's state of step {loaded_clock}",
                "not all ranks of this node have loaded it, and they share that state; call "
                "optimizer.load_state_dict() on all ranks, with the same step",
            )


def _has_turn_of_node(context: RoundContext, state: RoundState) -> bool:
    """Tell whether all ranks of this node have loaded the same step, or have reset; collective."""
    context.transport.wait_for_round()
    rows = gather_numbers(context.transport.levels()[0], state.turn)
    return bool((rows == rows[0]).all())
