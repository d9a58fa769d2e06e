"""The mean of a bucket of gradients over all ranks, in 4 or 8 bits between the nodes.

Two nodes swap their messages. With more, each node owns a slice: it receives that slice from all,
averages it in fp32, and sends the mean back, quantized again. Either way a node sends as many
values as in a ring all-reduce.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.quantized._codec import row_bytes
from consensus_opt.quantized._layout import Gradient, Layout, Place
from consensus_opt.quantized._residuals import Residuals
from consensus_opt.quantized._stages import Stages
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.tensors import is_capturing, without_autocast
from consensus_opt.transports.transport import Done, Pending, SoloTransport, Then, Transport

_STAGES: WeakKeyDictionary[Transport, Stages] = WeakKeyDictionary()
"""Optimizers that share a transport share these, so a copy of one connects without a message."""


class Exchange:
    """Averages buckets of gradients; all ranks start and wait for the same ones, in one order.

    Attributes:
        column_scales: Whether each column of a matrix has a scale, which only 4 bits offer.
        bytes_sent: Payload that this process has sent to other nodes.
        plain_bytes: What an all-reduce of the same buckets would have sent to other nodes.
        is_under_ddp: Whether the buckets are DDP's, so that DDP would have sent exactly these.
        wait_seconds: Time for which the script has blocked at the end of its backward passes.
        count: Number of buckets so far.
        sums: If it is a list, it gets the squared norms of each bucket's error and gradient.
        timing: Returns a context manager that times how long a device waits.
    """

    def __init__(self, bits: int, column_scales: bool = True) -> None:
        self.bits = bits
        self.column_scales = column_scales and bits == 4
        self.bytes_sent = self.plain_bytes = self.count = 0
        self.is_under_ddp = False
        self.wait_seconds = 0.0
        self.sums: list[Tensor] | None = None
        self.timing: Callable[[torch.device], AbstractContextManager[Any]] = nullcontext
        self._captured: dict[str, _Bucket] = {}
        self.connect(SoloTransport())
        self.load(None)

    @classmethod
    def of(cls, method: Method) -> Exchange:
        """Return an exchange with the settings of this ``quantized_gradients()``."""
        assert method.gradient_bits is not None
        return cls(method.gradient_bits, method.column_scales is not False)

    def connect(self, transport: Transport) -> None:
        """Use this transport from now on; collective, unless it has been used before."""
        *inside, across = transport.levels()
        self._transport = transport
        self._inside = inside[0] if inside else SoloTransport()
        worker = None if across.batch else across.rank
        self._place = Place(across.size, worker, self._inside.size, self._inside.rank)
        self._layouts: dict[str, Layout] = {}
        if isinstance(across, PointToPoint) and across.size > 1 and transport not in _STAGES:
            _STAGES[transport] = Stages(across)

    @property
    def ranks(self) -> int:
        """The number of ranks over which gradients are averaged."""
        return self._place.workers * self._place.ranks

    @property
    def is_alone(self) -> bool:
        """Whether this rank is the only one of its node."""
        return self._place.ranks == 1

    # ------------------------------------------------------------------ a bucket

    @torch.no_grad()
    @without_autocast()
    def start(self, flat: Tensor, gradients: Sequence[Gradient]) -> Pending:
        """Start to replace ``flat``, which holds these gradients in a row, by its mean."""
        place = self._place
        reduced = self._inside.start_mean(flat, flat) if place.ranks > 1 else Done()
        if place.workers == 1:
            return reduced
        if self._residuals_of != self._key:  # they were loaded from another rank, or another job
            self.load(None)
        layout = self._layout(tuple(gradients), flat.device)
        bucket = _Bucket(flat, layout, place, self._residuals, self._zero_sums(layout))
        if is_capturing(flat.device):
            _STAGES[self._transport].first.keep_for_replays(bucket)
            self._captured[gradients[0].name] = bucket
        else:
            self._count(bucket)
        if place.worker is None:
            bucket.simulate()
            return Done()
        stages = _STAGES[self._transport]
        send = partial(bucket.send, reduced, stages.first)
        pending = stages.start(send, partial(bucket.receive, stages.second), flat.device)
        return Then(Done(), partial(self._finish, pending, bucket))

    def _zero_sums(self, layout: Layout) -> Tensor | None:
        """A graph measures in each replay, and all graphs of a bucket share the result."""
        if not is_capturing(layout.device) and self.sums is None:
            return None
        earlier = self._captured.get(layout.gradients[0].name)
        if earlier is not None and earlier.sums is not None:
            return earlier.sums.zero_()
        return torch.zeros(2, dtype=torch.float64, device=layout.device)

    def _count(self, bucket: _Bucket) -> None:
        self.count += 1
        self.bytes_sent += bucket.bytes_sent
        self.plain_bytes += 2 * (self._place.workers - 1) * bucket.flat.nbytes // self.ranks
        if self.sums is not None and bucket.sums is not None:
            self.sums.append(bucket.sums)

    def count_replay(self) -> None:
        """Count the buckets that a CUDA graph has captured, if there are any."""
        for bucket in self._captured.values():
            self._count(bucket)

    def _layout(self, gradients: tuple[Gradient, ...], device: torch.device) -> Layout:
        layout = self._layouts.get(gradients[0].name)
        if layout is None or (layout.gradients, layout.device) != (gradients, device):
            layout = Layout(gradients, self.bits, self.column_scales, self._place, device)
            self._layouts |= dict.fromkeys((each.name for each in gradients), layout)
        return layout

    @torch.no_grad()
    @without_autocast()
    def _finish(self, pending: Pending, bucket: _Bucket) -> None:
        begun = time.perf_counter()
        try:
            with self.timing(bucket.flat.device):
                pending.wait()
                if self._place.ranks > 1:  # only the training thread may call the node's NCCL
                    bucket.decode_shards(self._inside)
        except RuntimeError:
            _STAGES[self._transport].abandon()
            self._transport.abandon()
            raise
        self.wait_seconds += time.perf_counter() - begun

    # ------------------------------------------------------------------ checkpoints

    @property
    def _key(self) -> str:
        return json.dumps([self.bits, *self._place])

    def save(self) -> dict[str, Any] | None:
        """Return this rank's residuals; None if it has none yet."""
        first, second = (each.save() for each in self._residuals)
        return {"of": self._residuals_of, "sent": first, "means": second} if first else None

    def load(self, saved: dict[str, Any] | None) -> None:
        """Load residuals. Those of another rank are dropped, which costs one step's rounding."""
        saved = saved or {"of": self._key, "sent": [], "means": []}
        self._residuals_of = saved["of"]
        self._residuals = Residuals(saved["sent"]), Residuals(saved["means"])


class _Bucket:
    """The messages of this rank's shard of one bucket, in one exchange."""

    @torch.inference_mode(False)  # other threads write to the messages
    def __init__(
        self,
        flat: Tensor,
        layout: Layout,
        place: Place,
        residuals: tuple[Residuals, Residuals],
        sums: Tensor | None,
    ) -> None:
        self.flat = flat
        self._layout = layout
        self._workers = workers = place.workers
        self._worker = place.worker or 0
        self._residuals = residuals
        self.sums = sums
        self._used: list[Tensor] = []  # a graph needs its residuals also after the buckets change
        self._slices = layout.slices
        rows, owned, width = layout.codec.rows, layout.of_slice.rows, row_bytes(layout.codec.bits)
        self._received = self._messages(workers, owned)
        self._result = self._received if workers == 2 else self._messages(1, rows)
        has_slices = len(self._slices) > 1  # the means then replace the slices that were sent
        self._own = self._result[0] if has_slices else self._received[self._worker]
        if place.worker is None:
            self.bytes_sent = 2 * (workers - 1) * rows * width
        else:
            self.bytes_sent = (rows + (workers - 2) * owned) * width

    def _messages(self, *shape: int) -> Tensor:
        return self.flat.new_empty((*shape, row_bytes(self._layout.codec.bits)), dtype=torch.uint8)

    def _residual(self, stage: int, rows: list[list[int]]) -> Tensor:
        names = [each.name for each in self._layout.gradients]
        self._used.append(self._residuals[stage].of_bucket(names, rows, self.flat.device))
        return self._used[-1]

    def send(self, reduced: Pending, across: PointToPoint) -> Pending:
        """Encode the shard once the node has averaged it, and send each owner its slice."""
        reduced.wait()
        residual = self._residual(0, self._layout.rows)
        self._layout.codec.encode(self.flat, residual, self._own, self.sums)
        if self._workers == 2:
            return across.start_all_to_all([self._own] * 2, self._received.unbind())
        slices = torch.split(self._own, self._slices)
        self._received[self._worker].copy_(slices[self._worker])
        return across.start_all_to_all(slices, self._received.unbind())

    def receive(self, across: PointToPoint, sent: Pending) -> Pending:
        """Average this node's slice, and start to exchange the means."""
        sent.wait()
        posted: Pending = Done()
        if self._workers > 2:
            means = torch.split(self._result[0], self._slices)
            self._average(self._layout.rows[self._worker], means[self._worker])
            posted = across.start_all_to_all([means[self._worker]] * self._workers, means)
        return Then(posted, self._decode_alone)

    def _decode_alone(self) -> None:
        """A node of one rank needs no all-gather, so it decodes beside the backward pass."""
        if len(self._layout.codecs) == 1:
            self._layout.codec.decode(self._result, self.flat)

    def _average(self, rows: list[int], mean: Tensor) -> None:
        self._layout.of_slice.average(self._received, self._residual(1, [rows]), mean)

    def decode_shards(self, inside: Transport) -> None:
        """All-gather the shards inside the node while they are quantized, and decode them."""
        codecs = self._layout.codecs
        shards = self._messages(len(codecs), len(self._result), max(each.rows for each in codecs))
        shards[inside.rank, :, : self._layout.codec.rows] = self._result
        inside.all_gather(shards.view(-1))
        for codec, messages in zip(codecs, shards, strict=True):
            codec.decode(messages[:, : codec.rows], self.flat)

    def simulate(self) -> None:
        """Do what all workers do, for stacked workers: ``flat`` has a row for each."""
        codec, (rows,) = self._layout.codec, self._layout.rows
        residuals = self._residual(0, [rows] * self._workers).tensor_split(self._workers)
        for values, residual, message in zip(self.flat, residuals, self._received, strict=True):
            codec.encode(values, residual, message, self.sums)
        if self._workers > 2:
            self._average(rows, self._result[0])
        codec.decode(self._result, self.flat[0])
        self.flat[1:] = self.flat[0]
