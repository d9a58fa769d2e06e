"""Changes the method of a running job: by ``set_method()``, by a load, or to fall back.

A change makes a worker for the new method, which takes over the clock, the transports, the log and
the gradient route (which decides which ranks average gradients) of the old worker. That sends no
message, so a load can do it. The collective part of the change follows at once in ``set_method()``,
and after a load it follows in the next step.
"""

from collections.abc import Callable, Sequence
from typing import Any
from weakref import ref

import torch
from torch.amp.grad_scaler import GradScaler

from consensus_opt.gradient_sync.worker import IdenticalWorker
from consensus_opt.methods import Method
from consensus_opt.methods.description.reading import rebuild
from consensus_opt.methods.description.writing import are_same, describe
from consensus_opt.migrations.descriptions import is_choice_of_first_method
from consensus_opt.migrations.state_dicts import Saved
from consensus_opt.optimizer.arguments import check_method
from consensus_opt.optimizer.connection import Connection
from consensus_opt.optimizer.grad_scaler import ScaledStep, scalers_of
from consensus_opt.optimizer.loads import Loads
from consensus_opt.optimizer.make_identical import make_identical
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.optimizer.schedulers import progress_of_schedulers
from consensus_opt.optimizer.views import Workers
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.parameters import Inventory
from consensus_opt.worker.saved_state import METHOD
from consensus_opt.worker.worker import Worker


def worker_for(
    inventory: Inventory, method: Method, rounds: Callable[[Inventory, Method], Worker] = Rounds
) -> Worker:
    """Return a worker of the method's family. ``rounds`` constructs a worker with local steps."""
    if method.keeps_workers_identical:
        return IdenticalWorker(inventory, method)
    return rounds(inventory, method)


class MethodChanges:
    """Changes one optimizer's method, and updates what depends on it outside of the worker.

    Attributes:
        first_method: The method with which the job began, once it has another.
        has_model: Whether the optimizer's constructor was given a model.
    """

    first_method: Method | None = None
    has_model = False
    _retired: Sequence[Worker] = ()
    """The earlier workers whose connections are still open."""
    _scalers: Sequence[ref[GradScaler]] | None = None
    _loads: Loads | None = None

    def __init__(self, optimizer: Any, connection: Connection) -> None:
        self._optimizer: Callable[[], Any] = ref(optimizer)
        self._workers: Workers = optimizer.workers
        self._mean_model: MeanModel = optimizer.mean_model
        self._connection = connection

    def before_step(self, scaled: ScaledStep | None) -> None:
        """Prepare a step, and complete a change of method that a load has begun; collective."""
        if self._retired:
            self.settle()
        worker = self._workers.own
        worker.route.before_step()
        are_known = self._scalers is not None and all(each() for each in self._scalers)
        # A scaler can be found only during a step, when it holds state for the optimizer.
        if scaled and not (are_known or worker.are_identical):
            self._scalers = [ref(scaler) for scaler in scalers_of(self._optimizer())]
        if self.unite() and scaled:  # the workers may have had different scales in this pass
            scaled.skip()

    def unite(self) -> bool:
        """Average workers that should be identical, and tell whether that was needed; collective.

        They differ after they have loaded the models of a method with local steps.
        """
        if not self._workers.are_apart:
            return False
        self._make_identical()
        self._workers.own.are_identical = True
        return True

    def set_method(self, method: Method) -> None:
        """Change to this method, or raise on all ranks; collective."""
        self.check_between_steps()
        self._optimizer().connect()
        text = describe(method)
        try:
            new = self.checked_worker(method)
            method.control.validate(self._workers.context.total_steps)
        except (TypeError, ValueError, RuntimeError) as error:
            self._workers.handshake(Call.SET_METHOD, {"new method": text, "obstacle": error})
            raise
        layout = self._workers.own.route.layout() if method.keeps_workers_identical else {}
        agreed = self._workers.handshake(Call.SET_METHOD, {"new method": text, **layout})
        if are_same(method, self._workers.context.method):
            return
        old = self._workers.rounds
        if old is not None:
            old.finish_round()
        control_variates.reset(self._workers.context.engine.state)
        if method.needs_identical_workers and not self._workers.own.are_identical:
            self._make_identical()
        self.install(new, is_named=True)
        if agreed.clock == 0:
            self.first_method = method  # a state that names none loads as under the constructor
        if isinstance(new, Rounds):
            if old is not None:
                new.inherit(old)
            new.begin_period(agreed.clock, agreed.lr)
        self.settle()

    def check_between_steps(self) -> None:
        """Raise unless the job can change its method at this moment."""
        self._workers.own.collectives.check(Call.SET_METHOD)
        self._workers.context.check_outside_join("set_method()")
        self._mean_model.check_absent("set_method()")
        if self._optimizer()._is_stepping:
            raise RuntimeError(
                "set_method() was called inside step(), as from a closure or a step hook; call it "
                "between two steps, under Lightning in on_train_batch_start()"
            )

    def checked_worker(self, method: Method) -> Worker:
        """Return a worker for this method, or raise if the job cannot take it; nothing changes."""
        context = self._workers.context
        check_method(method, self._optimizer().inner)
        new = worker_for(context.inventory, method)
        new.check(context.transport, context.shards)
        new.check_route(self._workers.own.route)
        context.engine.check_method(method)
        return new

    def install(self, new: Worker, is_named: bool) -> None:
        """Replace the worker by ``new``, without communicating.

        If ``is_named``, saved state names the method from now on.
        """
        old = self._workers.own
        self.first_method = self.first_method or old.context.method
        new.take_over(old, is_named)
        self._retired = [*self._retired, old]
        self._workers.own = new
        new.route_gradients()
        self.follow_method()

    def settle(self) -> None:
        """Open the new worker's connections, and close those of earlier workers; collective."""
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.synchronize()  # side streams may still use what is freed here
        self._workers.own.open()
        for old in self._retired:
            old.close()
        self._retired = ()
        if self._workers.rounds is not None:
            self._workers.rounds.open_call_counter()
        transport = self._workers.context.transport
        for level in transport, *transport.levels():
            level.free_scratch()

    def follow_method(self) -> None:
        """Set up what the optimizer itself does differently under its present method."""
        context = self._workers.context
        self._connection.note_method()
        context.engine.follow_method(context.method)
        if self._workers.rounds is not None:
            self._workers.rounds.check_models()
        if self._loads is not None:
            self._loads.remove()
            self._loads = None
        # An engine with master weights follows loads itself.
        remembers_weights = context.method.adds_differences or context.method.keeps
        if remembers_weights and self.has_model and not context.engine.weights():
            self._loads = Loads(self._optimizer(), context.inventory.models[0])

    def follow_saved_method(self, saved: Saved) -> None:
        """Take the method that a loaded state asks for.

        A state that names no method was saved before the job's first change, or by a job that made
        none. It asks for the first method.
        """
        text = saved["history"].get(METHOD)
        if text is not None and is_choice_of_first_method(text):
            text = None
        active = self._workers.context.method
        method = (self.first_method or active) if text is None else rebuild(text, active)
        if not are_same(method, active):
            self._workers.own.collectives.check(Call.SET_METHOD)
            self.install(self.checked_worker(method), is_named=text is not None)
        elif self._workers.context.saves_method != (text is not None):
            self._workers.own.configure(saves_method=text is not None)

    def _make_identical(self) -> None:
        """Give all workers the mean weights and moments, and worker 0's other state; collective."""
        worker = self._workers.own
        self._mean_model.synchronize("average")
        context = worker.context
        scalers = [scaler for each in self._scalers or () if (scaler := each()) is not None]
        counters = [*context.engine.counters(), *progress_of_schedulers(context.engine)]
        make_identical(context, context.trained(worker.state.moved), scalers, counters)
