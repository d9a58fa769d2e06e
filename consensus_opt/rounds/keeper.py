"""``Keeper`` holds what both families of methods need: the clock, the checks and the log.

It is also the interface through which an optimizer calls either family.
"""

# The empty methods are optional for subclasses.
# ruff: noqa: B027

import weakref
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

from torch import Tensor

from consensus_opt.backends.route import Route
from consensus_opt.methods import Method
from consensus_opt.rounds.agreement.agree import Checks
from consensus_opt.rounds.broadcast import Broadcast
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.fixed_workers import FixedWorkers
from consensus_opt.rounds.guard import Guard
from consensus_opt.rounds.monitoring.monitor import Monitor
from consensus_opt.rounds.state import Period, State
from consensus_opt.transports.transport import SoloTransport, Transport
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.parameters import Inventory


class Keeper(ABC):
    """The state of one worker, which is alone until :meth:`connect`.

    Each family of methods has a subclass that takes the steps: ``Rounds`` and ``GradientSteps``.

    Attributes:
        context: Method, tensors and transports.
        state: All that a checkpoint holds.
        checks: Compares the ranks before each collective call.
        workers: Runs each collective call; an elastic job substitutes its own implementation.
        monitor: Writes records, log lines and warnings.
        route: Decides which ranks average their gradients.
        has_local_steps: Whether the method lets the workers differ.
        has_residuals: Whether each rank of a worker saves other residuals.
        are_identical: Whether all workers are known to hold the same parameters and state.
        broadcast: Which tensors the workers take from rank 0.
    """

    has_local_steps = True
    has_residuals = False
    are_identical = False
    broadcast = Broadcast.DEFAULT

    def __init__(self, inventory: Inventory, method: Method) -> None:
        solo = SoloTransport()
        self.context = Context(inventory.engine, method, inventory, solo, solo, Guard(solo, solo))
        self.state = State(BufferStore())
        self.workers = FixedWorkers()
        self.checks = Checks(weakref.proxy(self))  # no cycle: buffers are freed with the optimizer
        self.monitor = Monitor()
        self.route = Route(solo)
        self._has_stepped = False  # since the start or the last load

    def assign(self, **changes: Any) -> None:
        self.state = self.state._replace(**changes)

    def configure(self, **settings: Any) -> None:
        self.context = replace(self.context, **settings)

    # ------------------------------------------------------------------ what the families differ in

    @abstractmethod
    def check(self, transport: Transport, shards: Transport | None) -> None:
        """Raise if the method cannot run over these transports."""

    @abstractmethod
    def check_route(self, route: Route) -> None:
        """Raise if a running job's route cannot take the setting of :meth:`route_gradients`."""

    @abstractmethod
    def route_gradients(self) -> None:
        """Give the route the setting that the method needs, without communicating."""

    @abstractmethod
    def before_update(self, step: Step) -> None:
        """Do what precedes the inner optimizer's update."""

    @abstractmethod
    def after_update(self, step: Step) -> None:
        """Do what follows that update."""

    @abstractmethod
    def answer(self) -> Call:
        """Shadow the other ranks' next handshake, on a rank without data; return their call."""

    @abstractmethod
    def begin_call(self) -> None:
        """Prepare for a collective call."""

    @abstractmethod
    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Give all ranks rank 0's values of the parameters of a new group."""

    @abstractmethod
    def save(self) -> dict[str, Any]:
        """Return the state for a checkpoint; other ranks need not call it."""

    @abstractmethod
    def load(self, saved: dict[str, Any]) -> None:
        """Resume from what :meth:`save` returned, in this release or an earlier one."""

    def start_values(self, untrained: list[Tensor]) -> list[Tensor]:
        """Return what all ranks take from rank 0, given the tensors that the engine lacks."""
        return [*self.context.engine.start_values(), *untrained]

    def start_local(self, tensors: list[Tensor]) -> None:
        """Handle those of these new tensors that the plain library would leave rank-local."""

    def expect_ddp(self) -> None:
        """Prepare for a DDP that the script may make after the optimizer; collective."""

    def agree_on_clock(self) -> None:
        """Give all ranks one clock for a checkpoint, unless rounds have seen to that."""

    def note_load(self) -> None:
        """Take note that the optimizer has loaded a state, with or without ours."""

    def check_models(self) -> None:
        """Warn of layers that defeat the method."""

    def check_join(self) -> None:
        """Raise if a worker without data cannot take part in the method."""

    @property
    def is_apart(self) -> bool:
        """Whether the workers should be identical, and still hold the models of another method."""
        return False

    @property
    def needs_own_state(self) -> bool:
        """Whether a job resumes differently if its checkpoint lacks our entry, residuals aside."""
        return True

    @property
    def last_record(self) -> int:
        """The number of the latest record."""
        return self.state.rounds

    # ------------------------------------------------------------------ a change of the method

    def take_over(self, old: Keeper, is_named: bool) -> None:
        """Go on where the keeper of another method has stopped, without communicating.

        If ``is_named``, saved state names the method from now on.
        """
        old.context.transport.agreed = None
        old.context.latest_mean.reset()
        old.context.timer.computation = None
        old.context.timer.is_exposure_due = False
        own = self.context
        self.context = replace(
            old.context, method=own.method, diagnostics=own.diagnostics, saves_method=is_named
        )
        before = old.state
        self.assign(
            clock=before.clock,
            rounds=old.last_record,
            peak_lr=before.peak_lr,
            workers=before.workers,
            worker=before.worker,
            moved=frozenset() if old.are_identical else before.moved,
        )
        self.route = old.route
        self.broadcast = old.broadcast
        self.monitor = old.monitor
        self.monitor.change_method(self.context, self.state)

    def needed_layout(self, route: Route) -> dict[str, object]:
        """Describe what has to be equal in all workers before this keeper takes over a route."""
        return {}

    def inherit(self, old: Keeper) -> None:
        """Keep what all workers share of the old method's state, after a change on all ranks."""

    def open(self) -> None:
        """Open the connections that the method needs beside its transports; collective."""
        self.route.settle()

    def close(self) -> None:
        """Close those that are this keeper's own, after another has taken over on all ranks."""

    # ------------------------------------------------------------------ no-ops without rounds

    def sends(self, at: State) -> list[list[Tensor]]:
        """Return what a round sends with each parameter."""
        return []

    def own_parameters(self) -> list[Tensor]:
        """Return those that each worker trains by itself, and gets back after the mean model."""
        return []

    def expose(self) -> None:
        """Keep the coming step from overlapping its messages, so that its waits can be timed."""

    def adopt_largest_clock(self) -> None:
        """Make the next round due at the same time on ranks that have all joined; collective."""

    def report_loss(self, loss: Any) -> None:
        """Take note of a step's loss."""

    def writing(self) -> AbstractContextManager[None]:
        """Return a block in which the package changes the parameters outside of a step."""
        return nullcontext()

    def expect_averaged_gradients(self) -> None:
        """Take note that all workers have the same gradients in the next step, and rightly so."""
        self.context.diagnostics.gradients.skips_next = True
        self.monitor.excuses_next_step = True

    def apply_flight(self, before_step: bool = False) -> None:
        """Apply the round in flight now, if there is one; a collective call."""

    def finish_round(self) -> None:
        """Apply the round in flight, also one that a loaded state has yet to send; collective."""

    def gather_in_node(self) -> None:
        """Take part in the node's all-gather for the round in flight, if there is one."""

    def drop_flight(self) -> None:
        """Discard the round in flight, if there is one."""

    def reset_shared_state(self, why: str) -> None:
        """Reset the state on which all workers have to agree."""

    def open_call_counter(self) -> None:
        """Begin to count the collective calls of a node whose ranks share their state."""

    def watch_parameters(self) -> None:
        """Watch whether local steps move the workers apart from their common start."""

    def warn_of_learning(self, buffers: list[Tensor]) -> None:
        """Warn if local steps have trained any of these buffers, in which the workers differ."""

    # ------------------------------------------------------------------ steps

    def skip_step(self) -> None:
        """Advance the clock without a round."""
        self.assign(clock=self.state.clock + 1)
        self.monitor.log.count_step(self.state.clock)

    def begin_period(self, clock: int, lr: float | None = None) -> None:
        """Start a period at this step, with the agreed learning rate or else this rank's own."""
        own = self.context.engine.lr()
        self.assign(period=Period(clock, own if lr is None else lr, own))

    def _mark_moved(self) -> None:
        """Note which parameters train: they are in the next average, even if frozen by then."""
        moved = self.state.moved
        found = enumerate(self.context.engine.parameters())
        new = {i for i, p in found if i not in moved and (p.requires_grad or p.grad is not None)}
        if new:
            self.assign(moved=moved | new)
        if not self.context.inventory.is_announced:
            self.context.inventory.announce()

    def drain(self) -> None:
        """Wait for the transport's messages in flight, and raise if their check has failed."""
        self.workers.commit(self.checks.wait, background=True)

    # ------------------------------------------------------------------ other weights

    def _resume(self, loaded: State) -> None:
        """Continue from a loaded state, with this job's world size and rank."""
        before = self.state
        self.state = loaded
        self._has_stepped = False
        self.context.inventory.announce()
        if before.workers is not None:
            self._set_rank(before.workers, before.worker)

    def reset_memory(self) -> None:
        """Drop the state tied to the old weights, after new ones were loaded without any state."""
        self.reset_inner_optimizer()
        self._has_stepped = False

    def reset_inner_optimizer(self) -> None:
        """Remove what this method, or an earlier one, has added to the inner optimizer's state."""
        control_variates.reset(self.context.engine.state)

    # ------------------------------------------------------------------ other workers

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        """Switch to this transport; ``shards`` stays unchanged if None."""
        self.check(transport, shards)
        shards = shards or self.context.shards
        self.configure(transport=transport, shards=shards, guard=Guard(transport, shards))
        if restarted:
            self._reset_workers("the workers were restarted")
            self.assign(period=Period())
        self._set_rank(transport.size, transport.rank)

    def _set_rank(self, workers: int, worker: int | None) -> None:
        """Set world size and rank in the state, and reset what a change of them invalidates."""
        if self.state.workers not in (None, workers):
            self._reset_workers(f"the state is of {self.state.workers} workers, not {workers}")
        self.assign(workers=workers, worker=worker)
        self.checks.has_agreed = False

    def _reset_workers(self, why: str) -> None:
        """Reset all that refers to the earlier workers; a warning of lost state says ``why``."""
        self.reset_inner_optimizer()
