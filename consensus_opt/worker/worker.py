"""``Worker`` is this process's part in a training, and the base class of both families of methods.

A ``ConsensusOptimizer`` holds one, and calls it before and after the update of its inner optimizer.
``gradient_sync.worker.IdenticalWorker`` averages gradients in the backward pass, and
``rounds.rounds.Rounds`` takes local steps and averages parameters. A change of the method makes a
new worker, which takes over from the old one.
"""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any, Self

from torch import Tensor

from consensus_opt.backends.route import Route
from consensus_opt.migrations.state_dicts import Saved
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.broadcast import Broadcast
from consensus_opt.worker.checks import Checks
from consensus_opt.worker.collectives import Collectives
from consensus_opt.worker.context import Context
from consensus_opt.worker.guard import Guard
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.monitor import Monitor
from consensus_opt.worker.state import State
from consensus_opt.worker.step import Step


class Worker(ABC):
    """One worker, which is alone until :meth:`connect` gives it transports to the others.

    Attributes:
        context: Its method, its transports and its parameters.
        state: All that a checkpoint holds of the worker, such as its clock (its count of steps).
        checks: Compares the ranks before each collective call.
        collectives: Runs each collective call. An elastic job replaces it with a subclass.
        monitor: Takes the records, and writes the log.
        route: Decides which ranks average their gradients.
        are_identical: Whether all workers are known to hold the same parameters and state.
        broadcast: Which tensors the workers take from rank 0.
    """

    are_identical = False
    broadcast = Broadcast.DEFAULT

    def __init__(
        self,
        context: Context,
        state: State,
        checks: Callable[[Self], Checks],
        collectives: Collectives,
    ) -> None:
        self.context = context
        self.state = state
        self.checks = checks(weakref.proxy(self))  # no cycle: buffers are freed with the optimizer
        self.collectives = collectives
        self.monitor = Monitor()
        self.route = Route(context.transport)
        self._has_stepped = False  # since the start or the last load

    def assign(self, **changes: Any) -> None:
        """Give these fields of the state new values."""
        self.state = replace(self.state, **changes)

    def configure(self, **settings: Any) -> None:
        """Give these fields of the context new values."""
        self.context = replace(self.context, **settings)

    # ------------------------------------------------------------------ the start

    @abstractmethod
    def check(self, transport: Transport, shards: Transport | None) -> None:
        """Raise if the method cannot run over these transports."""

    def connect(self, transport: Transport, shards: Transport | None = None) -> None:
        """Use this transport from now on, without communicating; None keeps the present shards."""
        self.check(transport, shards)
        shards = shards or self.context.shards
        self.configure(transport=transport, shards=shards, guard=Guard(transport, shards))
        self._set_rank(transport.size, transport.rank)

    def _set_rank(self, workers: int, worker: int | None) -> None:
        self.assign(workers=workers, worker=worker)

    @abstractmethod
    def route_gradients(self) -> None:
        """Tell the route which ranks average gradients under this method, without communicating."""

    def open(self) -> None:
        """Open the connections that the method needs beside its transports; collective."""
        self.route.settle()

    def start(self, untrained: list[Tensor], refusal: str = "") -> None:
        """Compare the ranks, and give all of them rank 0's values; collective.

        Args:
            untrained: The tensors of the models that the optimizer does not hold.
            refusal: If given, parameters that differ raise a ``ValueError`` with this text.
        """
        values = [*self.context.engine.start_values(), *untrained] if self.broadcast else []
        self.checks.start(values, refusal=refusal)

    def add_untrained(self, tensors: list[Tensor]) -> None:
        """Give all ranks rank 0's values of a model that is added before the first step."""
        self.checks.start(tensors, if_resumed=False)

    @abstractmethod
    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Give all ranks rank 0's values of the parameters of a new group."""

    # ------------------------------------------------------------------ a step

    @abstractmethod
    def before_update(self, step: Step) -> None:
        """Do what precedes the inner optimizer's update."""

    @abstractmethod
    def after_update(self, step: Step) -> None:
        """Do what follows the inner optimizer's update."""

    def advance_clock(self) -> None:
        """Count a step, without communicating."""
        self.assign(clock=self.state.clock + 1)
        self.monitor.log.count_step(self.state.clock)

    def _mark_moved(self) -> None:
        """Note which parameters train: they are in the next average, even if frozen by then.

        It also announces the parameters to the other optimizers of this process, if that is due.
        """
        moved = self.state.moved
        found = enumerate(self.context.engine.parameters())
        new = {i for i, p in found if i not in moved and (p.requires_grad or p.grad is not None)}
        if new:
            self.assign(moved=moved | new)
        if not self.context.inventory.is_announced:
            self.context.inventory.announce()

    @property
    def last_record(self) -> int:
        """The number of the latest record."""
        return self.state.rounds

    # ------------------------------------------------------------------ other collective calls

    @abstractmethod
    def begin_call(self) -> None:
        """Prepare for a collective call."""

    @abstractmethod
    def answer(self) -> Call:
        """On a rank without data, take part in the other ranks' next check; return their call."""

    def drain(self) -> None:
        """Wait for the transport's messages in flight."""
        self.checks.wait()

    # ------------------------------------------------------------------ checkpoints

    @abstractmethod
    def save(self) -> Saved:
        """Return the state for a checkpoint; other ranks need not call it."""

    @abstractmethod
    def load(self, saved: Saved) -> None:
        """Resume from what :meth:`save` returned, in this release or an earlier one."""

    @property
    @abstractmethod
    def needs_own_state(self) -> bool:
        """Whether a job resumes differently from a checkpoint without the ``"consensus"`` entry.

        The residuals of quantized gradients do not count here.
        """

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
        self._has_stepped = False

    # ------------------------------------------------------------------ a change of the method

    @abstractmethod
    def check_route(self, route: Route) -> None:
        """Raise if the route of a running job cannot do what :meth:`route_gradients` will ask."""

    def take_over(self, old: Worker, is_named: bool) -> None:
        """Go on where the worker of another method has stopped, without communicating.

        If ``is_named``, saved state names the method from now on.
        """
        old.context.transport.agreed = None
        old.context.timer.computation = None
        old.context.timer.is_exposure_due = False
        names = {field.name for field in fields(Context) if field.init} - {"method", "warn_once"}
        settings = {name: getattr(old.context, name) for name in names}
        self.configure(**settings | {"saves_method": is_named})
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
        self.monitor.log.change_method(self.context.job, self.state.clock)

    @abstractmethod
    def close(self) -> None:
        """Free what only this worker uses, after a new worker has taken over on all ranks."""
