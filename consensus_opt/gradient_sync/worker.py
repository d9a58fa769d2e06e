"""``IdenticalWorker`` connects an optimizer to the exchange, and keeps the record of each step.

The method changes how gradients cross the link, and nothing else. So a tensor that the *plain
library* (DDP, FSDP or DeepSpeed without this package) would not synchronize stays *rank-local*:
each rank keeps its own values. No step makes a collective call of its own.
"""

import torch
from torch import Tensor, nn

from consensus_opt.backends.route import Route
from consensus_opt.compression.gradients.self_check import has_kernels
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.limits import check_job
from consensus_opt.gradient_sync.records import StepRecorder
from consensus_opt.gradient_sync.replays import Replays
from consensus_opt.gradient_sync.start import Postponed, broadcast_matching
from consensus_opt.methods import Method
from consensus_opt.migrations.state_dicts import Saved, upgrade
from consensus_opt.patching import WeakHook
from consensus_opt.transports.tensors import can_be_averaged, without_autocast
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.broadcast import Broadcast
from consensus_opt.worker.checks import Checks
from consensus_opt.worker.collectives import Collectives
from consensus_opt.worker.context import Context
from consensus_opt.worker.engine import ReducingEngine
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.keys import Keys
from consensus_opt.worker.parameters import Inventory
from consensus_opt.worker.saved_state import RESIDUALS, common_part, peak_lr_of
from consensus_opt.worker.state import State
from consensus_opt.worker.step import Step
from consensus_opt.worker.worker import Worker


class IdenticalWorker(Worker):
    """A worker that stays identical to the others, because its ``exchange`` averages gradients."""

    _follows_change = False  # whether the next step is the first after another method
    _may_be_replayed = False  # whether only a replay explains gradients that bypass the route
    _replays: Replays | None = None

    def __init__(self, inventory: Inventory, method: Method) -> None:
        super().__init__(Context.alone(inventory, method), State(), Checks, Collectives())
        self._postponed = Postponed()
        self.exchange = exchange_for(method)
        self.exchange.timing = self.context.timer.waiting
        self._recorder = StepRecorder(self.exchange)

    @property
    def are_identical(self) -> bool:
        """True, unless an earlier method has left the workers apart."""
        return self.exchange.checker.expects_identical

    @are_identical.setter
    def are_identical(self, value: bool) -> None:
        self.exchange.checker.expects_identical = value

    @property
    def needs_own_state(self) -> bool:
        return self.context.saves_method

    # ------------------------------------------------------------------ the start

    def check(self, transport: Transport, shards: Transport | None) -> None:
        check_job(transport, shards, isinstance(self.context.engine, ReducingEngine))

    def check_route(self, route: Route) -> None:
        transport = route.transport
        if transport.size > 1 or len(transport.levels()) > 1:
            route.check_across_workers()

    def connect(self, transport: Transport, shards: Transport | None = None) -> None:
        super().connect(transport, shards)
        self.exchange.connect(transport)

    def take_over(self, old: Worker, is_named: bool) -> None:
        super().take_over(old, is_named)
        self.exchange.connect(self.context.transport)
        self.exchange.timing = self.context.timer.waiting
        self.exchange.checker.step = self.state.clock + 1
        self._follows_change = True

    def route_gradients(self) -> None:
        """Let the backward pass hand its gradients to the exchange.

        Stacked workers need no hook, because ``step()`` averages their gradients.
        """
        self.exchange.checker.log = self.monitor.log
        if self.exchange.ranks == 1 or self.context.transport.batch:
            return
        for device in {p.device for p in self.context.engine.parameters() if p.is_cuda}:
            has_kernels(device)  # the first call waits for the GPU, which no backward pass should
        self.exchange.shards = self.context.shards
        self.route.across_workers(self.exchange)
        self.begin_call()
        self._set_up_check()

    def open(self) -> None:
        self.exchange.open()
        super().open()

    def close(self) -> None:
        self.exchange.close()

    def _set_up_check(self) -> None:
        context = self.context
        checker = self.exchange.checker
        checker.follow(context.method, context.shards)
        self.monitor.log.set_rank(context.job)  # a rank without data never starts its log
        parameters = (p for model in context.inventory.models for p in model.parameters())
        checker.names |= {id(p): name for name, p in context.inventory.named(parameters).items()}

    def note_load(self) -> None:
        """Take note that the optimizer has loaded a state, with or without ours."""
        for comparison in self.exchange.checker.comparisons:
            comparison.has_loaded = True

    def start(self, untrained: list[Tensor], refusal: str = "") -> None:
        """Broadcast the first weights, except those that the plain library keeps rank-local."""
        shared = untrained
        if self.route.watch is not None:
            shared = [tensor for tensor in untrained if isinstance(tensor, nn.Parameter)]
        elif isinstance(self.context.engine, ReducingEngine):
            shared = [tensor for tensor in untrained if hasattr(tensor, "placements")]  # FSDP's
        super().start(shared, refusal)
        self._start_local([*self.context.engine.start_values(), *untrained])
        self._expect_ddp()

    def add_untrained(self, tensors: list[Tensor]) -> None:
        super().add_untrained(tensors)
        if self.state.clock == 0:
            self._start_local(tensors)

    def _start_local(self, tensors: list[Tensor]) -> None:
        """Handle new tensors that the plain library may leave rank-local.

        Under ``broadcast=True`` they are broadcast now. Otherwise a parameter outside of DDP is
        broadcast only if the script later constructs a DDP around it.
        """
        watch = self.route.watch
        if watch is not None:
            self._postponed.add(watch.parameters_outside())
        may_be_local = watch is not None or isinstance(self.context.engine, ReducingEngine)
        if may_be_local and self.broadcast is Broadcast.ALL:
            self.context.inventory.keep_local([])
            broadcast_matching(self.context, tensors)
            self.begin_call()

    def _expect_ddp(self) -> None:
        """Broadcast the model now if the script has yet to make its DDP; collective."""
        watch = self.route.watch
        if watch is None:
            return
        watch.on_construction = WeakHook(self._start_inside)
        if self.broadcast is Broadcast.DEFAULT:
            models = self.context.inventory.models
            held = models[0].parameters() if models else self.context.engine.parameters()
            parameters = [] if watch.has_any else filter(can_be_averaged, held)
            self.context.inventory.keep_local([])
            self._postponed.broadcast_for_now(self.context, parameters)
            self.begin_call()

    def _start_inside(self, ranks: int, parameters: list[Tensor]) -> None:
        """Broadcast the parameters of a new DDP, which may have ``init_sync=False``; collective.

        The parameters of the optimizer's further models, such as a moving average, are broadcast
        too, because their broadcast was also postponed until this DDP.
        """
        watch = self.route.watch
        if watch is None or not self.broadcast or ranks != self.exchange.ranks:
            return
        postponed = self._postponed.take(parameters)
        if not postponed:
            return
        self._postponed.restore()
        inventory = self.context.inventory
        inside = set(map(id, parameters))
        inventory.keep_local(p for p in watch.parameters_outside() if id(p) not in inside)
        appended = [p for model in inventory.models[1:] for p in model.parameters()]
        self.checks.start(filter(can_be_averaged, [*postponed, *appended]))

    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Broadcast the new parameters that differ between the ranks; collective.

        DDP's own broadcast does not suffice, because the script may have reset them since.
        """
        self.begin_call()
        shared = self.context.inventory.named(parameters)
        if shared or self.route.watch is None:  # a rank may add parameters outside of DDP by itself
            self.checks.start(parameters)
        self._start_local(parameters)

    def begin_call(self) -> None:
        self.route.mark_rank_local()

    def answer(self) -> Call:
        with torch.no_grad(), self.context.guard.hold():
            return self.checks.before_call(Call.ENDED).call

    # ------------------------------------------------------------------ checkpoints

    def agree_on_clock(self) -> None:
        """Give all ranks one clock for a checkpoint; collective."""
        with self.context.guard.hold():
            self.checks.before_call(Call.SAVE)
            self.checks.before_call(Call.START)  # takes the largest; they differ after a join

    def save(self) -> Saved:
        saved = common_part(self.context, self.state, Keys(self.context.inventory))
        if self.are_identical:
            saved["history"][RESIDUALS] = self.exchange.save()
        return saved

    def load(self, saved: Saved) -> None:
        """Load the residuals and the counters, and ignore any other state of rounds.

        The ranks of a node share no state, so each of them may load alone.
        """
        saved = upgrade(saved)
        self.exchange.load(saved["history"].get(RESIDUALS))
        self.are_identical = RESIDUALS in saved["history"] or saved["clock"] == 0
        self._follows_change |= not self.are_identical  # a pickled DDP may still skip its hook
        peak_lr = peak_lr_of(saved) if self.context.saves_method else 0.0
        self._resume(State(clock=saved["clock"], rounds=saved["rounds"], peak_lr=peak_lr))
        self.exchange.checker.step = self.state.clock + 1

    # ------------------------------------------------------------------ a step

    @without_autocast()
    def before_update(self, step: Step) -> None:
        context = self.context
        self.monitor.log.note_gradients(context.engine.parameters)
        if not self._has_stepped:
            self._begin_first_step()
        self.route.before_update()
        if context.transport.batch:
            self._average_stacked()
        is_under_ddp = not isinstance(context.engine, ReducingEngine)
        if self._may_be_replayed and is_under_ddp and not self.route.end_first_step():
            self._replays = Replays(self.exchange)
            self._follows_change = False
        self._may_be_replayed = False
        if self._replays is not None:
            self._replays.before_update(context.inventory.shared())
        self.exchange.checker.before_update()

    def _begin_first_step(self) -> None:
        context = self.context
        self._has_stepped = True
        self.begin_call()
        if (watch := self.route.watch) is not None:
            # Undo the broadcast outside of DDP, if no constructor has told what lies there.
            self._postponed.restore(watch.parameters_outside())
            self._postponed.forget()
        self.monitor.start_log(context, self.state)

    def _average_stacked(self) -> None:
        """Average the gradients of stacked workers, each parameter as a bucket of its own."""
        if self.exchange.looks_ahead and not self.exchange.count:
            self.exchange.say("Stacked workers cannot look ahead, so gradients travel in 4 bits.")
        for name, parameter in self.context.inventory.shared().items():
            if parameter.grad is None:
                continue
            dense = parameter.grad.to_dense().resolve_conj().contiguous()
            parameter.grad = dense
            reals = torch.view_as_real(dense) if dense.is_complex() else dense
            rows = reals.view(len(reals), reals[0].numel())
            self.exchange.start(rows, [Gradient.of(name, dense[0])]).wait()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def after_update(self, step: Step) -> None:
        """Count the step, and record what its backward passes have sent."""
        self._mark_moved()
        self.advance_clock()
        self.exchange.checker.step = self.state.clock + 1
        if self._follows_change:
            self._follows_change = not self.route.end_first_step()
            if self._follows_change:  # the next step averages the workers
                self.are_identical = False
                self._may_be_replayed = True
        if self.context.transport.size == 1:
            return
        if self.state.rounds:  # the records go on from those of an earlier method
            self.assign(rounds=self.state.rounds + 1)
        record = self._recorder.end_step(self.state.clock, self.state.rounds)
        x = self.context.participants(self.state.moved).x
        record = self.exchange.checker.with_times(record, x.device)
        self.monitor.publish(record, self.context, x)

    @property
    def last_record(self) -> int:
        return self.state.rounds or self.state.clock
