"""``GradientSteps`` connects an optimizer to the exchange, and keeps the record of each step.

The method changes how gradients cross the link, and nothing else. So it leaves alone the tensors
that the plain library leaves alone, and no step makes a collective call of its own.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt.methods import Method
from consensus_opt.patching import WeakHook
from consensus_opt.quantized import _identical
from consensus_opt.quantized._buckets import hook_optimizer
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient
from consensus_opt.quantized._limits import check_job
from consensus_opt.quantized._records import StepRecorder
from consensus_opt.quantized._self_check import has_kernels
from consensus_opt.quantized._start import Postponed, broadcast_matching
from consensus_opt.rounds._agreement.handshake import Call
from consensus_opt.rounds._broadcast import Broadcast
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring import idle_settings
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.state import State
from consensus_opt.rounds.state_dict.format import RESIDUALS, to_dict
from consensus_opt.rounds.state_dict.upgrades import upgrade
from consensus_opt.transports.tensors import can_be_averaged, without_autocast
from consensus_opt.transports.transport import Transport


class ReducingEngine(Engine, ABC):
    """An engine that reduces the gradients inside a replica itself, as FSDP and DeepSpeed do."""

    @abstractmethod
    def hook_gradients(self, exchange: Exchange, transport: Transport) -> None:
        """From now on, let the exchange average the gradients before they are clipped."""

    def before_update(self) -> None:
        """Average the gradients that no backward pass has completed."""


class GradientSteps(Keeper):
    """The steps of a worker whose ``exchange`` keeps it identical to the others."""

    def __init__(self, inventory: Inventory, method: Method) -> None:
        super().__init__(inventory, method)
        self._postponed = Postponed()
        self.exchange = Exchange.of(method)
        self.exchange.timing = self.context.timer.waiting
        self._recorder = StepRecorder(self.exchange)

    @property
    def are_identical(self) -> bool:
        """True, unless an earlier method has left the workers apart."""
        return self.exchange.checker.expects_identical

    @are_identical.setter
    def are_identical(self, value: bool) -> None:
        self.exchange.checker.expects_identical = value

    # ------------------------------------------------------------------ the start

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        check_job(transport, shards, isinstance(self.context.engine, ReducingEngine))
        self.exchange.connect(transport)
        super().connect(transport, shards, restarted)

    def hook_gradients(self, optimizer: Any, is_default: bool) -> None:
        """Hook the backward pass, so that it hands its gradients to the exchange.

        Stacked workers need no hook, because ``step()`` averages their gradients.
        """
        engine = self.context.engine
        transport = self.context.transport
        if self.exchange.ranks == 1 or transport.batch:
            return
        for device in {p.device for p in engine.parameters() if p.is_cuda}:
            has_kernels(device)  # the first call waits for the GPU, which no backward pass should
        if isinstance(engine, ReducingEngine):
            engine.hook_gradients(self.exchange, transport)
        elif not transport.levels()[-1].serves_ddp:
            hook_optimizer(optimizer, transport, self.exchange)
        elif self.ddp is None:
            from consensus_opt.backends.ddp_watch import DDPWatch
            from consensus_opt.quantized._ddp import hook_ddp

            hook = partial(hook_ddp, self.exchange)
            self.ddp = DDPWatch(None, engine.parameters, self.context.inventory.models, hook)
            self.ddp.on_construction = WeakHook(self._start_inside)
            self.begin_call()
        if self.context.method.check_identical:
            self._turn_on_check(optimizer)

    def _turn_on_check(self, optimizer: Any) -> None:
        context = self.context
        checker = self.exchange.checker
        checker.turn_on(self.monitor.log, context.transport, context.shards)
        self.monitor.log.set_rank(context.job)  # a rank without data never starts its log
        parameters = (p for model in context.inventory.models for p in model.parameters())
        checker.names |= {id(p): name for name, p in context.inventory.named(parameters).items()}
        optimizer.register_load_state_dict_post_hook(WeakHook(checker.note_load))

    def start_values(self, untrained: list[Tensor]) -> list[Tensor]:
        """Return the tensors to broadcast, without those that the plain library keeps local."""
        if self.ddp is not None:
            untrained = [each for each in untrained if isinstance(each, nn.Parameter)]
        elif isinstance(self.context.engine, ReducingEngine):
            untrained = [each for each in untrained if hasattr(each, "placements")]  # FSDP's
        return super().start_values(untrained)

    def start_local(self, tensors: list[Tensor]) -> None:
        """Broadcast them under ``broadcast=True``; otherwise a later DDP may show which to send."""
        if self.ddp is not None:
            self._postponed.add(self.ddp.parameters_outside())
        may_be_local = self.ddp is not None or isinstance(self.context.engine, ReducingEngine)
        if may_be_local and self.broadcast is Broadcast.ALL:
            self.context.inventory.keep_local([])
            broadcast_matching(self.context, tensors)
            self.begin_call()

    def _start_inside(self, ranks: int, parameters: list[Tensor]) -> None:
        """Broadcast the parameters of a new DDP, which may have ``init_sync=False``; collective.

        Their copies in appended models, such as a moving average, have waited for that DDP too.
        """
        if self.ddp is None or not self.broadcast or ranks != self.exchange.ranks:
            return
        postponed = self._postponed.take(parameters)
        if not postponed:
            return
        inventory = self.context.inventory
        inside = set(map(id, parameters))
        inventory.keep_local(p for p in self.ddp.parameters_outside() if id(p) not in inside)
        appended = [p for model in inventory.models[1:] for p in model.parameters()]
        self.checks.start(filter(can_be_averaged, [*postponed, *appended]))

    def add_parameters(self, parameters: list[Tensor]) -> None:
        """Broadcast those that differ: the script may have reset them since DDP's broadcast."""
        self.begin_call()
        shared = self.context.inventory.named(parameters)
        if shared or self.ddp is None:  # a rank may add parameters outside of DDP by itself
            self.checks.start(parameters)
        self.start_local(parameters)

    def begin_call(self) -> None:
        """Let each rank keep the parameters outside of DDP, such as its shard of a classifier."""
        if self.ddp is not None:
            self.context.inventory.keep_local(self.ddp.parameters_outside())

    def make_state_identical(self, scalers: Sequence[Any]) -> None:
        """Make the optimizer's state and the loss scale identical on all ranks; collective.

        The caller has already averaged the parameters.
        """
        self.are_identical = True
        _identical.make_identical(self.context, self.context.trained(self.state.moved), scalers)

    def answer(self) -> Call:
        with torch.no_grad(), self.context.guard.hold():
            lr = self.context.engine.lr()
            start = self.checks.before_round(Call.ENDED, self.state, lr, may_go_ahead=False)
        return start.agreed.call

    # ------------------------------------------------------------------ checkpoints

    def save(self) -> dict[str, Any]:
        saved = to_dict(self.context, self.state)
        if self.are_identical:
            saved["history"][RESIDUALS] = self.exchange.save()
        return saved

    def load(self, saved: dict[str, Any]) -> None:
        """Load the residuals and the clock, and ignore any state of rounds.

        The ranks of a node share no state, so each of them may load alone.
        """
        saved = upgrade(saved)
        self.exchange.load(saved["history"].get(RESIDUALS))
        self.are_identical = RESIDUALS in saved["history"] or saved["clock"] == 0
        self._resume(State(BufferStore(), saved["clock"]))
        self.exchange.checker.step = self.state.clock + 1

    # ------------------------------------------------------------------ a step

    @without_autocast()
    def before_update(self, step: Step) -> None:
        context = self.context
        self.monitor.log.note_gradients(context.engine.parameters)
        if not self._has_stepped:
            self._has_stepped = True
            self.begin_call()
            self.monitor.start_log(context, self.state, self._advice())
            idle_settings.check_workers(context)
        if isinstance(context.engine, ReducingEngine):
            context.engine.before_update()
        elif context.transport.batch:
            self._average_stacked()
        self.exchange.checker.before_update()

    def _advice(self) -> str:
        if self.ddp is None or self.context.transport.size == 1:
            return ""
        from consensus_opt.quantized._ddp import advice_on_buffers

        return advice_on_buffers(self.ddp.found)

    def _average_stacked(self) -> None:
        """Average the gradients of stacked workers, each parameter as a bucket of its own."""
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
        self.skip_step()
        self.exchange.checker.step = self.state.clock + 1
        if self.context.transport.size > 1:
            record = self._recorder.end_step(self.state.clock)
            self.monitor.report_step(self.context, self.state, record)
