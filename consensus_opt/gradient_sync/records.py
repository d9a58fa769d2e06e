"""Makes the record of each step from the counters of an exchange, for an optimizer or a hook."""

import math
from typing import NamedTuple

import torch

from consensus_opt.compression.gradients.codec import BLOCK, row_bytes
from consensus_opt.gradient_sync.checksums import HostCopy
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.rounds.monitoring.telemetry import RoundRecord

_ERROR_INTERVAL = 16
"""The number of steps between two measurements of the quantization error.

A measurement costs two more passes over the gradients.
"""


class _Totals(NamedTuple):
    """The counters of an exchange at the end of a step."""

    buckets: int = 0
    bytes_sent: int = 0
    wait_seconds: float = 0.0
    plain_bytes: int = 0


class StepRecorder:
    """Records what an exchange does in each step, and tells it when to measure its error."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._before = _Totals()
        self._steps = 0
        self._copy: HostCopy | None = None  # the squared norms of the error and of the gradients
        self._error: float | None = None
        exchange.sums = []  # the first step measures the error

    def end_step(self, clock: int, number: int | None = None) -> RoundRecord:
        """Return the record of all that the exchange has done since the last call.

        Its ``number`` is the clock, unless the records continue those of another method.
        """
        exchange = self._exchange
        before = self._before
        self._steps += 1
        if exchange.count == before.buckets:  # the replay of a CUDA graph runs no Python
            exchange.count_replay()
        self._start_copy_of_error()
        exchange.sums = None if self._steps % _ERROR_INTERVAL else []
        self._read_error()
        now = _Totals(
            exchange.count, exchange.bytes_sent, exchange.wait_seconds, exchange.plain_bytes
        )
        self._before = now
        return RoundRecord(
            step=clock,
            round=number or clock,
            exchanges=int(now.buckets > before.buckets),
            distance=None,
            distance_source=None,
            target=None,
            radius=None,
            pull=1.0,
            push=0.0,
            pushed=False,
            bytes_sent=now.bytes_sent - before.bytes_sent,
            wait_seconds=now.wait_seconds - before.wait_seconds,
            ddp_step_bytes=now.plain_bytes - before.plain_bytes if exchange.is_under_ddp else None,
            due_step=clock,
            bits=_bits_per_value(exchange.latest_bits),
            quantization_error=self._error,
        )

    def _start_copy_of_error(self) -> None:
        """Add up what this step has measured, if anything, and start to copy it to the CPU."""
        sums = self._exchange.sums
        if not sums:
            return
        device = sums[0].device
        total = torch.stack([each.to(device) for each in sums]).sum(0)
        self._copy = HostCopy.start(total)

    def _read_error(self) -> None:
        """Read the copy if it has arrived. Otherwise a later step does, so the host never waits."""
        if self._copy is None or not self._copy.has_arrived():
            return
        error, gradient = self._copy.values.tolist()
        if gradient:
            self._error = math.sqrt(error / gradient)
        self._copy = None


def _bits_per_value(bits: int) -> float:
    """Return the bits that a value takes in a message, with its share of the scale."""
    return bits if bits == EXACT_BITS else 8 * row_bytes(bits) / BLOCK
