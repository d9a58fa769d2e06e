"""``GradientSteps`` connects an optimizer to the exchange, and keeps the record of each step.

The method changes how gradients cross the link, and nothing else. So it leaves alone the tensors
that the plain library leaves alone, and no step makes a collective call of its own.
"""

from __future__ import annotations

import math
import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt.elastic.store import configured_address
from consensus_opt.methods import Method
from consensus_opt.quantized import _identical
from consensus_opt.quantized._buckets import hook_optimizer
from consensus_opt.quantized._codec import BLOCK, row_bytes
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient
from consensus_opt.quantized._self_check import has_kernels
from consensus_opt.rounds._agreement.handshake import Call
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.extensions.extension import Step
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring import idle_settings
from consensus_opt.rounds.monitoring.telemetry import RoundRecord
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.state import State
from consensus_opt.rounds.state_dict.format import RESIDUALS, to_dict
from consensus_opt.rounds.state_dict.upgrades import upgrade
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import Transport

_ERROR_INTERVAL = 16
"""The quantization error costs two more passes over the gradients, so few steps measure it."""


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
        assert method.gradient_bits is not None
        self.exchange = Exchange(method.gradient_bits, method.column_scales is not False)
        self.exchange.timing = self.context.timer.waiting
        self.exchange.sums = []
        self.are_identical = True  # unless an earlier method has left the workers apart
        self._before = 0, 0, 0.0, 0  # the exchange's totals at the end of the last step
        self._steps = 0
        self._copied: tuple[Tensor, Any] | None = None  # with the event that ends the copy
        self._error: float | None = None

    # ------------------------------------------------------------------ the start

    def connect(
        self, transport: Transport, shards: Transport | None = None, restarted: bool = False
    ) -> None:
        _check_job(transport, shards, self.context.engine)
        self.exchange.connect(transport)
        super().connect(transport, shards, restarted)

    def hook_gradients(self, optimizer: Any, is_default: bool) -> None:
        """Give the exchange the gradients of each backward pass; stacked workers have none."""
        engine, transport = self.context.engine, self.context.transport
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
            self.begin_call()

    def start_values(self, untrained: list[Tensor]) -> list[Tensor]:
        """Leave out what the plain library does not make identical."""
        if self.ddp is not None:
            untrained = [each for each in untrained if isinstance(each, nn.Parameter)]
        elif isinstance(self.context.engine, ReducingEngine):
            untrained = [each for each in untrained if hasattr(each, "placements")]  # FSDP's
        return super().start_values(untrained)

    def add_parameters(self, parameters: list[Tensor]) -> None:
        if self.ddp is None:
            self.checks.start(parameters)

    def begin_call(self) -> None:
        """Let each rank keep the parameters outside of DDP, such as its shard of a classifier."""
        if self.ddp is not None:
            self.context.inventory.keep_local(self.ddp.parameters_outside())

    def make_state_identical(self, scalers: Sequence[Any]) -> None:
        """Let all that enters an update agree, after the parameters were averaged; collective."""
        self.are_identical = True
        _identical.make_identical(self.context, self.context.trained(self.state.moved), scalers)

    def answer(self) -> Call:
        with torch.no_grad(), self.context.guard.hold():
            lr = self.context.engine.lr()
            return self.checks.before_round(Call.ENDED, self.state, lr, False).agreed.call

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

    # ------------------------------------------------------------------ a step

    @without_autocast()
    def before_update(self, step: Step) -> None:
        context = self.context
        self.monitor.log.note_gradients(context)
        if not self._has_stepped:
            self._has_stepped = True
            self.begin_call()
            self.monitor.log.start(context, self.state, self._advice())
            idle_settings.check_workers(context)
        if isinstance(context.engine, ReducingEngine):
            context.engine.before_update()
        elif context.transport.batch:
            self._average_stacked()

    def _advice(self) -> str:
        if self.ddp is None or self.context.transport.size == 1:
            return ""
        from consensus_opt.quantized._ddp import advice_on_buffers

        return advice_on_buffers(self.ddp.found)

    def _average_stacked(self) -> None:
        for name, parameter in self.context.inventory.shared().items():
            if (gradient := parameter.grad) is not None:
                parameter.grad = dense = gradient.to_dense().resolve_conj().contiguous()
                reals = torch.view_as_real(dense) if dense.is_complex() else dense
                rows = reals.view(len(reals), reals[0].numel())
                self.exchange.start(rows, [Gradient.of(name, dense[0])]).wait()

    def after_update(self, step: Step) -> None:
        self.end_step()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def end_step(self) -> None:
        """Count and record a step; a hook without an optimizer calls this itself."""
        self._mark_moved()
        self.skip_step()
        if self.context.transport.size > 1:
            self.monitor.report_step(self.context, self.state, self._record())

    def _record(self) -> RoundRecord:
        exchange = self.exchange
        self._steps += 1
        if exchange.count == self._before[0]:
            exchange.count_replay()
        self._measure_error()
        now = exchange.count, exchange.bytes_sent, exchange.wait_seconds, exchange.plain_bytes
        before, self._before = self._before, now
        return RoundRecord(
            step=self.state.clock,
            round=self.state.clock,
            exchanges=int(now[0] > before[0]),
            distance=None,
            distance_source=None,
            target=None,
            radius=None,
            pull=1.0,
            push=0.0,
            pushed=False,
            bytes_sent=now[1] - before[1],
            wait_seconds=now[2] - before[2],
            ddp_step_bytes=now[3] - before[3] if exchange.is_under_ddp else None,
            due_step=self.state.clock,
            bits=8 * row_bytes(exchange.bits) / BLOCK,
            quantization_error=self._error,
        )

    def _measure_error(self) -> None:
        """On a GPU the result is read in a later step, so that the host does not wait."""
        if sums := self.exchange.sums:
            device = sums[0].device
            total = torch.stack([each.to(device) for each in sums]).sum(0)
            copy = total.to("cpu", non_blocking=True)
            event = torch.cuda.current_stream(device).record_event() if total.is_cuda else None
            self._copied = copy, event
        self.exchange.sums = None if self._steps % _ERROR_INTERVAL else []
        if self._copied is not None and (self._copied[1] is None or self._copied[1].query()):
            error, gradient = self._copied[0].tolist()
            self._error = math.sqrt(error / gradient) if gradient else self._error
            self._copied = None


def check_fixed_size() -> None:
    """Raise ``ValueError`` in an elastic job."""
    if configured_address() or os.environ.get("HOROVOD_ELASTIC") == "1":
        raise ValueError(
            "this job is elastic, and quantized_gradients() needs the same ranks in every backward "
            "pass; write controlled_streaming(), or start a job of fixed size"
        )


def _check_job(transport: Transport, shards: Transport | None, engine: Engine) -> None:
    """Raise if ``quantized_gradients()`` cannot work in this job."""
    check_fixed_size()
    instead = "write controlled_streaming()"
    if shards is not None and shards.size > 1 and not isinstance(engine, ReducingEngine):
        raise ValueError(
            f"shards= spans {shards.size} ranks, and quantized_gradients() gets the gradients of a "
            f"sharded model only from fsdp.consensus() or DeepSpeed; use one of them, or {instead}"
        )
    *inside, across = transport.levels()
    sends_messages = across.size > 1 and not across.batch
    if len(inside) > 1 or (sends_messages and not isinstance(across, PointToPoint)):
        raise TypeError(
            f"transport is {transport!r}, and quantized_gradients() needs point-to-point messages "
            "between the nodes; leave transport= out, or derive its class from PointToPoint"
        )
