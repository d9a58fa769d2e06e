"""Encodes, sends, averages and decodes one bucket; ``stages.py`` runs these steps.

The mean is computed in the order of the methods: ``send``, ``receive``, and on a node of several
ranks ``decode_shards``. ``layout`` explains the words shard, slice and owner.
"""

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from consensus_opt.compression.gradients.codec import row_bytes
from consensus_opt.gradient_sync.layout import Layout, Place
from consensus_opt.gradient_sync.residuals import ErrorFeedback, Residuals
from consensus_opt.transports.point_to_point import AllToAll
from consensus_opt.transports.transport import Done, Pending, Then, Transport


class Messages(Protocol):
    """What an ``Exchange`` needs of a codec, to average one bucket between the nodes.

    All ranks have to end with the same bits. So a node computes the mean from what it has sent, and
    not from its own values before they were rounded.

    Attributes:
        flat: The values that cross the link, before they are encoded.
        sums: The squared norms of the error and of the gradients; None if it measures none.
        bytes_sent: The payload that this process sends to other nodes.
    """

    flat: Tensor
    sums: Tensor | None
    bytes_sent: int

    @property
    def plain_bytes(self) -> int:
        """The size of the gradients before they are compressed."""

    def send(self, reduced: Pending, across: AllToAll) -> Pending:
        """Encode this rank's shard of the bucket, and start to send it.

        Read the bucket only after ``reduced.wait()``, because the node is still averaging it.
        """

    def receive(self, across: AllToAll, sent: Pending) -> Pending:
        """Wait for what ``send`` has started, and start a second exchange if one is needed.

        If the node has one rank, the bucket has to hold the mean once the result is waited for.
        """

    def decode_shards(self, inside: Transport) -> None:
        """Write the mean of all shards to the bucket; only nodes of several ranks call this."""

    def simulate(self) -> None:
        """Do the work of all workers without a message; the bucket has a row for each."""


@dataclass(eq=False)
class BucketMessages:
    """The buffers and the steps with which this rank averages its shard of a bucket once.

    Attributes:
        flat: The bucket's gradients, which are replaced by their mean.
        sums: Receives the squared norms of the error and of the gradients, unless it is None.
        bytes_sent: The payload that this process sends to other nodes.
    """

    flat: Tensor
    layout: Layout
    place: Place
    residuals: ErrorFeedback
    sums: Tensor | None

    @torch.inference_mode(False)  # other threads write to the messages
    def __post_init__(self) -> None:
        workers = self.place.workers
        self._worker = self.place.worker or 0
        # Keeps the residuals alive: a CUDA graph uses them even after the buckets have changed.
        self._used: list[Tensor] = []
        rows = self.layout.codec.rows
        owned = self.layout.of_slice.rows
        width = row_bytes(self.layout.codec.bits)
        # The message from each node with the slice that this node owns. If there are only two
        # nodes, both own the whole shard.
        self._received = self._messages(workers, owned)
        # What is decoded in the end: the messages of two nodes, or else the owners' means.
        self._result = self._received if workers == 2 else self._messages(1, rows)
        has_slices = len(self.layout.slices) > 1  # the means then replace the slices that were sent
        self._own = self._result[0] if has_slices else self._received[self._worker]
        if self.place.worker is None:
            self.bytes_sent = 2 * (workers - 1) * rows * width
        else:
            self.bytes_sent = (rows + (workers - 2) * owned) * width

    @property
    def plain_bytes(self) -> int:
        """The size of the gradients before they are compressed."""
        return self.flat.nbytes

    def _messages(self, *shape: int) -> Tensor:
        """Allocate a buffer for encoded rows; a last axis with the bytes of a row is added."""
        return self.flat.new_empty((*shape, row_bytes(self.layout.codec.bits)), dtype=torch.uint8)

    def _residual(self, residuals: Residuals, rows: list[list[int]]) -> Tensor:
        residual = residuals.of_bucket(self.layout.residual_names, rows, self.flat.device)
        self._used.append(residual)
        return residual

    def send(self, reduced: Pending, across: AllToAll) -> Pending:
        """Encode this rank's shard, and start to send each slice to the node that owns it.

        ``reduced`` is the all-reduce inside the node, which has to finish first.
        """
        reduced.wait()
        residual = self._residual(self.residuals.sent, self.layout.rows)
        self.layout.codec.encode(self.flat, residual, self._own, self.sums)
        if self.place.workers == 2:
            return across.start_all_to_all([self._own] * 2, self._received.unbind())
        slices = torch.split(self._own, self.layout.slices)
        self._received[self._worker].copy_(slices[self._worker])
        return across.start_all_to_all(slices, self._received.unbind())

    def receive(self, across: AllToAll, sent: Pending) -> Pending:
        """Wait for the messages that ``sent`` brings, and start to exchange the slices' means.

        Two nodes exchange no means, because each has both messages. If this rank is alone in its
        node, waiting for the result also decodes the bucket.
        """
        sent.wait()
        posted: Pending = Done()
        if self.place.workers > 2:
            means = torch.split(self._result[0], self.layout.slices)
            self._average(self.layout.rows[self._worker], means[self._worker])
            posted = across.start_all_to_all([means[self._worker]] * self.place.workers, means)
        if len(self.layout.codecs) == 1:  # one rank needs no all-gather, and decodes in the pass
            return Then(posted, lambda: self.layout.codec.decode(self._result, self.flat))
        return posted

    def _average(self, rows: list[int], mean: Tensor) -> None:
        residual = self._residual(self.residuals.means, [rows])
        self.layout.of_slice.average(self._received, residual, mean)

    def decode_shards(self, inside: Transport) -> None:
        """All-gather the shards inside the node while they are quantized, and decode them."""
        codecs = self.layout.codecs
        shards = self._messages(len(codecs), len(self._result), max(codec.rows for codec in codecs))
        shards[inside.rank, :, : self.layout.codec.rows] = self._result
        inside.all_gather(shards.view(-1))
        for codec, messages in zip(codecs, shards, strict=True):
            codec.decode(messages[:, : codec.rows], self.flat)

    def simulate(self) -> None:
        """Average a bucket of stacked workers in this process; ``flat`` has a row for each."""
        codec = self.layout.codec
        (rows,) = self.layout.rows
        stacked = self._residual(self.residuals.sent, [rows] * self.place.workers)
        residuals = stacked.tensor_split(self.place.workers)
        for values, residual, message in zip(self.flat, residuals, self._received, strict=True):
            codec.encode(values, residual, message, self.sums)
        if self.place.workers > 2:
            self._average(rows, self._result[0])
        codec.decode(self._result, self.flat[0])
        self.flat[1:] = self.flat[0]
