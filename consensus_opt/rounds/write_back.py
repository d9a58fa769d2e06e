"""Where a round reads its values, and how its result reaches the parameters.

Those of streamed rounds are in ``streaming/write_back.py``. ``AddChange`` and ``AddDifference``
have different rounding errors, and cannot be merged: resumed runs have to be bitwise identical.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.parameters import AnyCompressor
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.gates import common_gate
from consensus_opt.transports.transport import Pending, Transport


class Staging(NamedTuple):
    """How a round wants its values prepared.

    Attributes:
        part: The elements that the round sends.
        strength: The factor of the part's pull.
        compressor: The compressor of the model, or of the first bucket.
        transport: Reaches the other workers.
        mixing: The graph of the first exchange; None for an all-reduce.
        multiple: If not 0, they lie in one flat buffer for each dtype, padded to a multiple of it.
        is_read_only: Whether they stay unchanged until the round is applied.
        spares_link: Whether a new reference copy may be sent rounded.
    """

    part: Part
    strength: float
    compressor: AnyCompressor
    transport: Transport
    mixing: MixingMatrix | None
    multiple: int
    is_read_only: bool
    spares_link: bool = False


class WriteBack:
    """Averages the parameters in place, in the foreground; subclasses work on copies.

    Args:
        snapshot: Their values when the round began, for :class:`AddChange`.
        scratch: Holds the copies from round to round.

    Attributes:
        in_background: Whether the model may compute while the round is in flight.
        adds_differences: Whether the result is ``average - value``, and not the new values.
        x: The values of the round; in ``applying`` its result.
        flat: Flat buffers with the values and for the result, if ``Staging`` asked for them.
        gate: A streamed round leaves the parameters as they are if this holds False.
    """

    in_background = adds_differences = False
    gate: Tensor | None = None

    def __init__(self, parameters: Buckets, snapshot: Buckets | None, scratch: BufferStore) -> None:
        self.parameters = self.x = parameters
        self._snapshot = snapshot
        self.scratch = scratch
        self.flat: list[tuple[Tensor, Tensor]] = []

    def stage(self, staging: Staging) -> None:
        """Prepare the values that are sent."""

    def read(self, bucket: int) -> tuple[Tensor, Tensor]:
        """Return the values of a bucket, and the tensor for its result."""
        return (values := self.x.read(bucket)), values

    def write(self, bucket: int, result: Tensor) -> None:
        """Keep the result of a bucket."""
        self.x.write(bucket, result)

    def tensors(self) -> list[Tensor]:
        """Return the tensors that the round reads and writes in flight."""
        return self.x.rows

    def transfer(self) -> Iterator[Pending] | None:
        """Return the messages of the whole round, if it is not sent bucket by bucket."""
        return None

    def gather_in_node(self, transport: Transport) -> None:
        """All-gather the results of which each rank of a node has received only a shard."""
        for _, result in self.flat:
            transport.put_together(result)

    def share_gate(self, levels: Sequence[Transport]) -> None:
        """Close the gate if any rank of these transports has closed its own; collective."""
        self.gate = common_gate(levels, self.gate, self.parameters.device)

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        """Call ``finish``, run the block, which may change ``x``, then update ``parameters``."""
        finish()
        yield
        self._update(parameters)

    def copy_mean(self, parameters: Buckets, out: Buckets) -> None:
        """Inside of ``applying``, copy the mean that the round has computed."""
        out.copy_(self.x)

    def _update(self, parameters: Buckets) -> None:
        """Write the result, unless it was computed in place."""


class _OnCopy(WriteBack):
    """Averages a copy of the parameters in the background."""

    in_background = True

    def stage(self, staging: Staging) -> None:
        source = self._snapshot or self.parameters
        if self._snapshot and staging.is_read_only:
            self.x = self._snapshot
        elif staging.multiple:
            flat = self.scratch.flat("", [[row] for row in source.rows], None, staging.multiple)
            self.x = source.like(flat.views)
            self.flat = [(each, each) for each in flat.buffers]
            self.x.copy_(source)
        else:
            self.x = self.scratch.copy_of("", source)


class KeepWrites(_OnCopy):
    """For ``overlap`` and ``delay=1``: the result replaces the parameters.

    What the script has written meanwhile is added to it, which takes the memory of one more model.
    """

    def stage(self, staging: Staging) -> None:
        super().stage(staging)
        self._sent = self.scratch.flat("sent", [[row] for row in self.parameters.rows])
        if self._sent.views:
            torch._foreach_copy_(self._sent.views, self.parameters.rows)

    def _update(self, parameters: Buckets) -> None:
        if not parameters.rows:
            return
        torch._foreach_sub_(self._sent.views, parameters.rows)
        for buffer in self._sent.buffers:
            buffer.nan_to_num_(0.0, 0.0, 0.0)  # a mask may hold -inf
        parameters.copy_(self.x)
        torch._foreach_sub_(parameters.rows, self._sent.views)


class AddChange(_OnCopy):
    """Averages a snapshot, and computes ``x <- (x - snapshot) + result``: for a longer delay."""

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        if not self._snapshot:  # no parameter has any element
            yield
            return
        torch._foreach_sub_(parameters.rows, self._snapshot.rows)
        try:
            finish()
            yield
        finally:
            torch._foreach_add_(parameters.rows, self.x.rows)
