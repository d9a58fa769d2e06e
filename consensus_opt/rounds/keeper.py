"""``Keeper`` holds a worker's state, and replaces it after a load or a change of the workers.

The method's state belongs to a node, whose ranks share each message and have to apply the same
rounds. So a load or a reset of that state counts only if all ranks of the node make it before their
next collective call. Otherwise the rank takes it back there, and new weights are a write like any
other. Its inner optimizer keeps what was loaded, as under DistributedDataParallel.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds import statistics
from consensus_opt.rounds._agreement.agree import Checks
from consensus_opt.rounds._agreement.check import Check
from consensus_opt.rounds._agreement.handshake import Call
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.fixed_workers import FixedWorkers
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.guard import Guard
from consensus_opt.rounds.monitoring.monitor import Monitor
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.state import NO_STEPS, Period, State
from consensus_opt.rounds.state_dict.format import from_dict, to_dict, warn_of_loss
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.transports.call_counter import CallCounter, call_counter
from consensus_opt.transports.compressors import check_transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import SoloTransport, Transport

if TYPE_CHECKING:
    from consensus_opt.backends.ddp_watch import DDPWatch


class _Replaced(NamedTuple):
    """What a load or a reset has replaced, and the other ranks of the node may still have."""

    state: State
    flight: Flight | None
    deferred: tuple[Check, Flight] | None
    has_agreed: bool
    has_stepped: bool
    watched: int | None
    variates: control_variates.Variates


class Keeper(ABC):
    """The state of one worker, which is alone until :meth:`connect`.

    Each family of methods has a subclass that takes the steps: ``Rounds`` and ``GradientSteps``.

    Attributes:
        context: Method, tensors and transports.
        state: All that a checkpoint holds.
        checks: Compares the ranks before each collective call.
        workers: Runs each collective call; an elastic job substitutes its own implementation.
        monitor: Writes records, log lines and warnings.
        ddp: Finds the DistributedDataParallel around the parameters, if there may be one.
        are_identical: Whether all workers are known to hold the same parameters and state.
    """

    are_identical = False

    def __init__(self, inventory: Inventory, method: Method) -> None:
        solo = SoloTransport()
        self.context = Context(inventory.engine, method, inventory, solo, solo, Guard(solo, solo))
        self.state = State(BufferStore())
        self.workers = FixedWorkers()
        self.checks = Checks(weakref.proxy(self))  # no cycle: buffers are freed with the optimizer
        self.monitor = Monitor()
        self.ddp: DDPWatch | None = None
        self._flight: Flight | None = None
        self._has_stepped = False  # since the start or the last load
        self.call_counter: CallCounter | None = None
        self._replaced: _Replaced | None = None

    def assign(self, **changes: Any) -> None:
        self.state = self.state._replace(**changes)

    def configure(self, **settings: Any) -> None:
        self.context = replace(self.context, **settings)

    # ------------------------------------------------------------------ what the families differ in

    @abstractmethod
    def hook_gradients(self, optimizer: Any, is_default: bool) -> None:
        """Decide which ranks average their gradients, after :meth:`connect`."""

    @abstractmethod
    def before_update(self, step: Step) -> None:
        """Do what precedes the inner optimizer's update."""

    @abstractmethod
    def after_update(self, step: Step) -> None:
        """Do what follows that update."""

    @abstractmethod
    def answer(self) -> Call:
        """Shadow the other ranks' next handshake, on a rank without data; return their call."""

    def start_values(self, untrained: list[Tensor]) -> list[Tensor]:
        """Return what all ranks take from rank 0, given the tensors that the engine lacks."""
        return [*self.context.engine.start_values(), *untrained]

    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Give all ranks rank 0's values of the parameters of a new group, in the next round."""
        self.checks.to_broadcast = [*self.checks.to_broadcast, *parameters]

    def sends(self, at: State) -> list[list[Tensor]]:
        """Return what a round sends with each parameter."""
        return []

    def apply_flight(self, before_step: bool = False) -> None:  # noqa: B027
        """Apply the background round now, if there is one; a collective call."""

    # ------------------------------------------------------------------ steps and evaluations

    def skip_step(self) -> None:
        """Advance the clock without a round."""
        self.assign(clock=self.state.clock + 1)
        self.monitor.log.count_step(self.state.clock)

    def begin_period(self, clock: int, lr: float | None = None) -> None:
        """Start a period at this step, with the agreed learning rate or else this rank's own."""
        own = self.context.engine.lr()
        self.assign(period=Period(clock, own if lr is None else lr, own))

    def _mark_moved(self) -> None:
        """Note which parameters train: they are in the next round, even if frozen by then."""
        moved = self.state.moved
        found = enumerate(self.context.engine.parameters())
        if new := {
            i for i, p in found if i not in moved and (p.requires_grad or p.grad is not None)
        }:
            self.assign(moved=moved | new)
        if not self.context.inventory.is_announced:
            self.context.inventory.announce()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def report_loss(self, loss: Any) -> None:
        """Accumulate the loss of a step, if the method weights workers by their loss."""
        if self.context.method.weighs_by == "loss":
            own = statistics.loss_of_step(self.context, loss)
            self.assign(loss=statistics.with_step(self.state.loss, own))

    def _find_writes(self) -> None:
        if (writes := self.state.writes).sums is not None:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=writes.compared(parameters, is_first=self.state.clock == 1))

    def _note_values(self) -> None:
        if self.context.method.adds_differences and self.context.has_rounds:
            parameters = self.context.participants(self.state.moved)
            self.assign(writes=self.state.writes.noted(parameters))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Return a block outside of a step whose changes of the parameters are not the script's."""
        with without_autocast():
            self._find_writes()
        yield
        with without_autocast():
            self._note_values()

    def gather_in_node(self) -> None:
        """Complete the round in flight, as a rank of this node does that is in ``step()``."""
        if self._flight is not None:
            with self.workers.applying(self._flight.context.transport):
                self._flight.gather_in_node()

    def accept_writes(self) -> None:
        """Tell the background round that ``averaged()`` has restored the parameters."""
        if self._flight is not None:
            self._flight.write_back.accept_writes()

    # ------------------------------------------------------------------ other weights

    def save(self) -> dict[str, Any]:
        """Return the state for a checkpoint; other ranks need not call it."""
        if self.checks.deferred is not None and self.checks.deferred[0].not_finite():
            self.drain()  # it raises, before NaN replaces the last good checkpoint
        launched = self.state.launched
        if self._flight is not None and launched is not None:
            launched = self._flight.saved(launched)
        return to_dict(self.context, self.state._replace(launched=launched))

    def load(self, state: dict[str, Any]) -> None:
        """Resume from what :meth:`save` returned, in this release or an earlier one."""
        before = self.state
        has_agreed = self.checks.has_agreed
        loaded = self._read(state)
        self._keep_replaced()
        self.state = loaded
        self._flight = self.checks.deferred = None
        self._has_stepped = False
        self.context.inventory.announce()
        if self.state.clock != before.clock:
            self.context.diagnostics.watch(None)
        if before.workers is not None:
            self._set_rank(before.workers, before.worker)
        if _turn(self.state) == _turn(before) and not self.context.method.remembers_others:
            # Workers that have not loaded go on to compare headers with their neighbours only.
            self.checks.has_agreed = has_agreed and not self.context.method.adds_differences

    def _read(self, saved: dict[str, Any]) -> State:
        return from_dict(self.context, saved)

    def reset_memory(self) -> None:
        """Drop the state tied to the old weights, after new ones were loaded without any state."""
        self._keep_replaced()
        self.assign(buffers=BufferStore(), outer=None, compressors=(), writes=Writes())
        self.drop_flight()
        control_variates.reset(self.context.engine.state)
        self._has_stepped = False

    def drain(self) -> None:
        """Wait for the messages of the background round, and raise if its check has failed."""
        self.workers.commit(self.checks.wait, background=True)

    def drop_flight(self) -> None:
        """Drop the background round and the last sketches: parameters were replaced."""
        self._flight = None
        if (compressor := self.state.model_compressor) is not None:
            compressor.drop_transfers()
            if self.context.method.topology is not None:
                self.assign(compressors=())  # the neighbours' references would pull the old way
        self.assign(launched=None, drift=self.state.drift._replace(rows=None))
        self.checks.has_agreed &= not self.context.method.adds_differences  # a part is skipped

    # ------------------------------------------------------------------ the ranks of a node

    def open_call_counter(self) -> None:
        """Let the ranks of this node tell from now on whether all have loaded; collective.

        This follows a check at the start. Ranks that have not loaded have adopted the clock in it.
        """
        context = self.context
        if (replaced := self._replaced) is not None:
            adopted = {name: getattr(self.state, name) for name in ("clock", "exchanges", "period")}
            self._replaced = replaced._replace(state=replaced.state._replace(**adopted))
        if self.call_counter is None and context.ranks_per_node > 1 and not context.is_elastic:
            self.call_counter = call_counter(context.transport.levels()[0])

    def begin_call(self) -> None:
        """Begin a step or another collective call; take back a load that the node has not made."""
        replaced = self._replaced
        self._replaced = None
        if self.call_counter is None:
            return
        if replaced is None:
            self.call_counter.enter()
        elif not (self.call_counter.do_all_ask() and self._have_all_the_same_round()):
            self._take_back(replaced)

    def _keep_replaced(self) -> None:
        if self.call_counter is not None and self._replaced is None:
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

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        """Switch to this transport; ``shards`` stays unchanged if None."""
        method = self.context.method
        shards = shards or self.context.shards
        self.workers.check(transport)
        method.validate(transport.size)
        check_transport(transport, method.compress, method.topology is not None)
        self.configure(transport=transport, shards=shards, guard=Guard(transport, shards))
        self.call_counter = self._replaced = None
        if restarted:
            self._reset_workers("the workers were restarted")
            self.assign(period=Period())
        self._set_rank(transport.size, transport.rank)

    def _set_rank(self, workers: int, worker: int | None) -> None:
        """Set world size and rank in the state; reset what another size or rank invalidates."""
        if self.state.workers not in (None, workers):
            self._reset_workers(f"the state is of {self.state.workers} workers, not {workers}")
        elif self.state.worker != worker and self.context.method.remembers_others:
            self.assign(exchanges=0)  # the next handshake shows it, and all ranks reset
        self.assign(workers=workers, worker=worker)
        self.checks.has_agreed = False

    def _reset_workers(self, why: str) -> None:
        """Reset all that refers to the earlier workers, and warn."""
        self.reset_shared_state(why, drops_flight=self.state.launched is not None)
        control_variates.reset(self.context.engine.state)
        self.assign(launched=None, exchanges=0, gradients=NO_STEPS, loss=NO_STEPS, update=None)
        self._flight = self.checks.deferred = None

    def reset_shared_state(self, why: str, drops_flight: bool = False) -> None:
        """Reset state that is invalid after the workers change, and warn."""
        state, method = self.state, self.context.method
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
    """Return what decides on the next messages."""
    return [state.clock, state.exchanges, state.launched is not None]
