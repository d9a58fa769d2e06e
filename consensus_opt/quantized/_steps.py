"""What a step does under ``quantized_gradients()``, which has no rounds: it only keeps a record."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from consensus_opt.quantized._codec import BLOCK, row_bytes
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.telemetry import RoundRecord

_ERROR_INTERVAL = 16
"""The quantization error costs two more passes over the gradients, so few steps measure it."""


class GradientSteps:
    """Follows an exchange from step to step."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._before = 0, 0, 0.0, 0  # the exchange's totals at the end of the last step
        self._steps = 0
        self._copied: tuple[Tensor, Any] | None = None  # with the event that ends the copy
        self._error: float | None = None
        exchange.sums = []

    def before_update(self, context: Context) -> None:
        """Average the gradients of stacked workers; those of real ranks are averaged already."""
        if not context.transport.batch:
            return
        for name, parameter in context.inventory.shared().items():
            if (gradient := parameter.grad) is not None:
                parameter.grad = dense = gradient.to_dense().resolve_conj().contiguous()
                reals = torch.view_as_real(dense) if dense.is_complex() else dense
                rows = reals.view(len(reals), reals[0].numel())
                self._exchange.start(rows, [Gradient.of(name, dense[0])]).wait()

    def record(self, context: Context, clock: int) -> RoundRecord:
        """Return the record of the step that has ended."""
        exchange = self._exchange
        self._steps += 1
        self._measure_error()
        now = exchange.count, exchange.bytes_sent, exchange.wait_seconds, exchange.plain_bytes
        before, self._before = self._before, now
        return RoundRecord(
            step=clock,
            round=clock,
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
            due_step=clock,
            bits=8 * row_bytes(exchange.bits) / BLOCK,
            quantization_error=self._error,
        )

    def _measure_error(self) -> None:
        """On a GPU the result is read in a later step, so that the host does not wait."""
        if sums := self._exchange.sums:
            device = sums[0].device
            total = torch.stack([each.to(device) for each in sums]).sum(0)
            copy = total.to("cpu", non_blocking=True)
            event = torch.cuda.current_stream(device).record_event() if total.is_cuda else None
            self._copied = copy, event
        self._exchange.sums = None if self._steps % _ERROR_INTERVAL else []
        if self._copied is not None and (self._copied[1] is None or self._copied[1].query()):
            error, gradient = self._copied[0].tolist()
            self._error = math.sqrt(error / gradient) if gradient else self._error
            self._copied = None
