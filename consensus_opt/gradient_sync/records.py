"""Makes the record of each step from the counters of an exchange, for an optimizer or a hook."""

import math
from dataclasses import replace
from operator import sub

import torch

from consensus_opt.compression.gradients.codec import BLOCK, row_bytes
from consensus_opt.gradient_sync.checksums import HostCopy
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.worker.log.telemetry import RoundRecord

_ERROR_INTERVAL = 16
"""The number of steps between two measurements of the quantization error.

A measurement costs two more passes over the gradients.
"""


class StepRecorder:
    """Records what an exchange does in each step, and tells it when to measure its error."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._buckets = 0
        self._totals = 0, 0, 0.0  # the exchange's counters at the end of the last step
        self._steps = 0
        self._copy: HostCopy | None = None  # the squared norms of the error and of the gradients
        self._error: float | None = None
        exchange.sums = []  # the first step measures the error

    def end_step(self, clock: int, number: int | None = None) -> RoundRecord:
        """Return the record of all that the exchange has done since the last call.

        ``clock`` is the number of the step. The record gets the same number, unless ``number``
        continues the count of an earlier method's records.
        """
        exchange = self._exchange
        self._steps += 1
        if exchange.count == self._buckets:  # the replay of a CUDA graph runs no Python
            exchange.count_replay()
        has_sent = exchange.count > self._buckets
        self._buckets = exchange.count
        totals = exchange.bytes_sent, exchange.plain_bytes, exchange.wait_seconds
        bytes_sent, plain_bytes, wait_seconds = map(sub, totals, self._totals, strict=True)
        self._totals = totals
        self._update_error(exchange.sums)
        exchange.sums = None if self._steps % _ERROR_INTERVAL else []
        with_scales = 8 * row_bytes(exchange.bits) / BLOCK
        record = RoundRecord(
            step=clock,
            round=number or clock,
            exchanges=int(has_sent),
            distance=None,
            distance_source=None,
            target=None,
            radius=None,
            pull=1.0,
            push=0.0,
            pushed=False,
            bytes_sent=bytes_sent,
            wait_seconds=wait_seconds,
            ddp_step_bytes=plain_bytes if exchange.is_under_ddp else None,
            due_step=clock,
            bits=EXACT_BITS if exchange.is_exact else with_scales,
            quantization_error=self._error,
        )
        return replace(record, **exchange.figures())

    def _update_error(self, sums: list[torch.Tensor] | None) -> None:
        """Start to copy new squared norms to the CPU, and update the error once they are there.

        The host never waits for the copy, so the error may be updated only in a later step.
        """
        if sums:
            total = torch.stack([each.to(sums[0].device) for each in sums]).sum(0)
            self._copy = HostCopy.start(total)
        if self._copy is None or not self._copy.has_arrived():
            return
        error, gradient = self._copy.values.tolist()
        if gradient:
            self._error = math.sqrt(error / gradient)
        self._copy = None
