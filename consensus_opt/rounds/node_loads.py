"""Tells whether all ranks of a node have loaded or reset the state of rounds.

The method's state belongs to a node, whose ranks share each message and have to apply the same
rounds. So a load or a reset of that state counts only if all ranks of the node make it before their
next collective call. Otherwise the rank takes it back there, and new weights are a write like any
other. Its inner optimizer keeps what was loaded, as under DistributedDataParallel.
"""

from collections.abc import Callable
from typing import NamedTuple

from consensus_opt.rounds.agreement.agree import Deferred
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.state import State
from consensus_opt.transports.call_counter import CallCounter, call_counter
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport


class Replaced(NamedTuple):
    """What a load or a reset has replaced, and the other ranks of the node may still have."""

    state: State
    flight: Flight | None
    deferred: Deferred | None
    has_agreed: bool
    has_stepped: bool
    watched: int | None
    variates: control_variates.Variates


class NodeLoads:
    """Counts the collective calls of a node, and keeps what a load has replaced until the next."""

    def __init__(self, counter: CallCounter | None = None) -> None:
        self.counter = counter
        self._replaced: Replaced | None = None

    def open(self, context: Context, state: State) -> None:
        """Begin to count; collective.

        This follows a check at the start. Ranks that have not loaded have adopted the clock in it.
        """
        if (replaced := self._replaced) is not None:
            adopted = {name: getattr(state, name) for name in ("clock", "exchanges", "period")}
            self._replaced = replaced._replace(state=replaced.state._replace(**adopted))
        if self.counter is None and context.ranks_per_node > 1 and not context.is_elastic:
            self.counter = call_counter(context.transport.levels()[0])

    def keep(self, present: Callable[[], Replaced]) -> None:
        """Remember what a load or a reset is about to replace."""
        if self.counter is not None and self._replaced is None:
            self._replaced = present()

    def begin_call(self, transport: Transport, state: State) -> Replaced | None:
        """Count a call; return what to restore unless all have loaded one step, or have reset."""
        replaced = self._replaced
        self._replaced = None
        if self.counter is None:
            return None
        if replaced is None:
            self.counter.enter()
            return None
        if not self.counter.do_all_ask():
            return replaced
        transport.wait_for_round()
        rows = gather_numbers(transport.levels()[0], turn_of(state))
        return None if (rows == rows[0]).all() else replaced


def turn_of(state: State) -> list[float]:
    """Return the numbers that determine which messages a rank sends next."""
    return [state.clock, state.exchanges, state.launched is not None]
