"""The state that only rounds need, and what a load or a change of the workers does to it.

The method's state belongs to a node, whose ranks share each message and have to apply the same
rounds. So a load or a reset of that state counts only if all ranks of the node make it before their
next collective call. Otherwise the rank takes it back there, and new weights are a write like any
other. Its inner optimizer keeps what was loaded, as under DistributedDataParallel.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.route import Route
from consensus_opt.compression.parameters import check_transport
from consensus_opt.methods import Method
from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds import statistics
from consensus_opt.rounds.agreement.agree import Deferred
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.common_values import CommonValues
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.state import NO_STEPS, State
from consensus_opt.rounds.state_dict.format import from_dict, to_dict, warn_of_loss
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.transports.call_counter import CallCounter, call_counter
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import Transport


class _Replaced(NamedTuple):
    """What a load or a reset has replaced, and the other ranks of the node may still have."""

    state: State
    flight: Flight | None
    deferred: Deferred | None
    has_agreed: bool
    has_stepped: bool
    watched: int | None
    variates: control_variates.Variates


class RoundKeeper(Keeper):
    """The half of ``Rounds`` that saves, loads and resets its state; it launches no round."""

    def __init__(self, inventory: Inventory, method: Method) -> None:
        super().__init__(inventory, method)
        self._flight: Flight | None = None
        self._call_counter: CallCounter | None = None
        self._replaced: _Replaced | None = None

    # ------------------------------------------------------------------ steps and evaluations

    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Give all ranks rank 0's values of the parameters of a new group, in the next round."""
        self.checks.to_broadcast = [*self.checks.to_broadcast, *parameters]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def report_loss(self, loss: Any) -> None:
        """Accumulate the loss of a step, if the method weights workers by their loss."""
        if self.context.method.weighs_by == "loss":
            own = statistics.loss_of_step(self.context, loss)
            self.assign(loss=statistics.with_step(self.state.loss, own))

    def _find_writes(self) -> None:
        writes = self.state.writes
        if writes.sums is not None:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=writes.compared(parameters, is_first=self.state.clock == 1))

    def _note_values(self) -> None:
        if self.context.method.adds_differences and self.context.has_rounds:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=self.state.writes.noted(parameters))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep the changes of the parameters in this block from counting as the script's writes."""
        with without_autocast():
            self._find_writes()
        yield
        with without_autocast():
            self._note_values()

    def gather_in_node(self) -> None:
        """Complete the round in flight: another rank of this node may wait for it in ``step()``."""
        if self._flight is not None:
            with self.workers.applying(self._flight.context.transport):
                self._flight.gather_in_node()

    def common_values(self) -> CommonValues:
        context = self.context
        method = context.method
        x = context.participants(self.state.moved).x
        compressor = self.state.model_compressor
        latest = context.latest_mean
        age = self.state.clock - latest.clock
        # A write waits for the next launch, and that round's header asks for a new reference.
        agreement = 2 * method.round_trip - 1
        if (dropped := latest.dropped_reference) is not None:
            if compressor is None or compressor.reference(x) is None:
                return CommonValues(x, lambda: dropped, age + agreement + 1)
            latest.dropped_reference = None
        if compressor is not None and method.topology is None:
            return CommonValues(x, partial(compressor.reference, x), agreement)
        mean = latest.of(method, x) if self._has_stepped else None
        cycle = (method.cycle - 1) * getattr(method.timing, "period", 1)
        rows = None if mean is None else mean.rows
        return CommonValues(x, lambda: rows, age + cycle)

    # ------------------------------------------------------------------ other weights

    def save(self) -> dict[str, Any]:
        """Return the state for a checkpoint; other ranks need not call it."""
        if self.checks.deferred is not None and self.checks.deferred.check.not_finite():
            self.drain()  # it raises, before NaN replaces the last good checkpoint
        launched = self.state.launched
        if self._flight is not None and launched is not None:
            launched = self._flight.saved(launched)
        return to_dict(self.context, self.state._replace(launched=launched))

    def load(self, saved: dict[str, Any]) -> None:
        before = self.state
        has_agreed = self.checks.has_agreed
        loaded = from_dict(self.context, saved)
        self._keep_replaced()
        self._forget_flight()
        if loaded.clock != before.clock:
            self.context.diagnostics.watch(None)
        self._resume(loaded)
        if _turn(self.state) == _turn(before) and not self.context.method.remembers_others:
            # Workers that have not loaded go on to compare headers with their neighbours only.
            self.checks.has_agreed = has_agreed and not self.context.method.adds_differences

    def reset_memory(self) -> None:
        self._keep_replaced()
        self.assign(buffers=BufferStore(), outer=None, compressors=(), writes=Writes())
        self.drop_flight()
        super().reset_memory()

    def drop_flight(self) -> None:
        """Drop the background round and the last sketches: parameters were replaced."""
        self._flight = None
        if (compressor := self.state.model_compressor) is not None:
            compressor.drop_transfers()
            if self.context.method.topology is not None:
                self.assign(compressors=())  # the neighbours' references would pull the old way
        self.assign(launched=None, drift=self.state.drift._replace(rows=None))
        self.checks.has_agreed &= not self.context.method.adds_differences  # a part is skipped

    def _forget_flight(self) -> None:
        """Forget the round in flight, and the check that was sent with it."""
        self._flight = None
        self.checks.deferred = None

    # ------------------------------------------------------------------ the ranks of a node

    def open_call_counter(self) -> None:
        """Let the ranks of this node tell from now on whether all have loaded; collective.

        This follows a check at the start. Ranks that have not loaded have adopted the clock in it.
        """
        context = self.context
        if (replaced := self._replaced) is not None:
            adopted = {name: getattr(self.state, name) for name in ("clock", "exchanges", "period")}
            self._replaced = replaced._replace(state=replaced.state._replace(**adopted))
        if self._call_counter is None and context.ranks_per_node > 1 and not context.is_elastic:
            self._call_counter = call_counter(context.transport.levels()[0])

    def restart_call_counter(self) -> None:
        if self._call_counter is not None:
            self._call_counter.restart()

    def begin_call(self) -> None:
        """Begin a step or another collective call; take back a load that the node has not made."""
        replaced = self._replaced
        self._replaced = None
        if self._call_counter is None:
            return
        if replaced is None:
            self._call_counter.enter()
            return
        do_all_agree = self._call_counter.do_all_ask()
        if do_all_agree:
            do_all_agree = self._have_all_the_same_round()
        if not do_all_agree:
            self._take_back(replaced)

    def _keep_replaced(self) -> None:
        if self._call_counter is not None and self._replaced is None:
            self._replaced = _Replaced(
                self.state,
                self._flight,
                self.checks.deferred,
                self.checks.has_agreed,
                self._has_stepped,
                self.context.diagnostics.watched,
                control_variates.of(self.context.engine.state),
            )

    def _have_all_the_same_round(self) -> bool:
        """Tell whether the ranks of this node have loaded one step, or have all reset."""
        transport = self.context.transport
        transport.wait_for_round()
        rows = gather_numbers(transport.levels()[0], _turn(self.state))
        return bool((rows == rows[0]).all())

    def _take_back(self, replaced: _Replaced) -> None:
        loaded = self.state.clock
        self.state = replaced.state
        self._flight = replaced.flight
        self.checks.deferred = replaced.deferred
        self.checks.has_agreed = replaced.has_agreed
        self._has_stepped = replaced.has_stepped
        self.context.diagnostics.watched = replaced.watched
        control_variates.restore(self.context.engine.state, replaced.variates)
        self.checks.lead = max(self.checks.lead, loaded - self.state.clock)
        if loaded != self.state.clock:
            warn_of_loss(
                f"the method's state of step {loaded}",
                "not all ranks of this node have loaded it, and they share that state; call "
                "optimizer.load_state_dict() on all ranks, with the same step",
            )

    # ------------------------------------------------------------------ other workers

    def check(self, transport: Transport, shards: Transport | None) -> None:
        method = self.context.method
        self.workers.check(transport)
        method.validate(transport.size)
        check_transport(transport, method.compress, method.topology is not None)

    def check_route(self, route: Route) -> None:
        route.check_within_worker()

    def route_gradients(self) -> None:
        self.route.within_worker()

    def take_over(self, old: Keeper, is_named: bool) -> None:
        super().take_over(old, is_named)
        if isinstance(old, RoundKeeper):
            self._call_counter = old._call_counter
            self.checks.to_broadcast = old.checks.to_broadcast

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        super().connect(transport, shards, restarted)
        self._call_counter = None
        self._replaced = None

    def _set_rank(self, workers: int, worker: int | None) -> None:
        if self.state.worker != worker and self.context.method.remembers_others:
            self.assign(exchanges=0)  # the next handshake shows it, and all ranks reset
        super()._set_rank(workers, worker)

    def _reset_workers(self, why: str) -> None:
        self.reset_shared_state(why, drops_flight=self.state.launched is not None)
        super()._reset_workers(why)
        self.assign(launched=None, exchanges=0, gradients=NO_STEPS, loss=NO_STEPS, update=None)
        self._forget_flight()

    def reset_shared_state(self, why: str, drops_flight: bool = False) -> None:
        """Reset state that is invalid after the workers change, and warn."""
        state = self.state
        method = self.context.method
        lost = {
            "the state of the control": state.control or state.steering != SteeringState(),
            "the error-feedback state": any(each.buffers for each in state.compressors),
            "the control variates": method.state == "control_variates" and state.has_averaged,
            "the round in flight": drops_flight,
        }
        names = [name for name, is_there in lost.items() if is_there]
        if names and not self.context.is_elastic:  # there it happens at every change of members
            warn_of_loss(" and ".join(names), why)
        self.state = state.reset()


def _turn(state: State) -> list[float]:
    """Return the numbers that determine which messages a rank sends next."""
    return [state.clock, state.exchanges, state.launched is not None]
