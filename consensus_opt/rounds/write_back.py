"""Where a round reads its values, and how its result reaches the parameters.

``AddChange`` and ``AddDifference`` have different rounding errors, and cannot be merged: resumed
runs have to be bitwise identical.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, groupby

import torch
from torch import Tensor

from consensus_opt.compression.parameters import Compressor, ModelCompressor, model_compressor
from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.plan import Plan
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.flags import true_on_all_ranks
from consensus_opt.transports.transport import Pending, Transport


class WriteBack:
    """Averages the parameters in place, in the foreground; subclasses work on copies.

    Args:
        snapshot: The parameters' values when the round began, for :class:`AddChange`.
        scratch: Holds the copies from round to round.

    Attributes:
        in_background: Whether the model may compute while the round is in flight.
        adds_differences: Whether the result is ``average - value``, and not the new values.
        x: The values of the round; in ``applying`` its result.
        flat: Flat buffers with the values and for the result, if ``stage`` was asked for them.
        may_apply: A flag as a tensor. If it is False, a streamed round leaves the parameters alone.
    """

    in_background = adds_differences = False
    may_apply: Tensor | None = None

    def __init__(self, parameters: Buckets, snapshot: Buckets | None, scratch: BufferStore) -> None:
        self.parameters = self.x = parameters
        self._snapshot = snapshot
        self.scratch = scratch
        self.flat: list[tuple[Tensor, Tensor]] = []

    def stage(self, context: RoundContext, plan: Plan, multiple: int, is_read_only: bool) -> None:
        """Prepare the values that are sent.

        If ``multiple`` is not 0, they lie in one flat buffer for each dtype, padded to a multiple
        of it. With ``is_read_only`` they stay unchanged until the round is applied.
        """

    def read(self, bucket: int) -> tuple[Tensor, Tensor]:
        """Return the values of a bucket, and the tensor for its result."""
        return (values := self.x.read(bucket)), values

    def write(self, bucket: int, result: Tensor) -> None:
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

    def agree_on_applying(self, levels: Sequence[Transport]) -> None:
        """Skip the round if any rank of these transports has to skip it; collective."""
        self.may_apply = true_on_all_ranks(levels, self.may_apply, self.parameters.device)

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        """Call ``finish``, run the block, which may change ``x``, then update ``parameters``."""
        finish()
        yield
        self._update(parameters)

    def _update(self, parameters: Buckets) -> None:
        """Write the result, unless it was computed in place."""


class _OnCopy(WriteBack):
    """Averages a copy of the parameters in the background."""

    in_background = True

    def stage(self, context: RoundContext, plan: Plan, multiple: int, is_read_only: bool) -> None:
        source = self._snapshot or self.parameters
        if self._snapshot and is_read_only:
            self.x = self._snapshot
        elif multiple:
            flat = self.scratch.flat("", [[row] for row in source.rows], None, multiple)
            self.x = source.like(flat.views)
            self.flat = [(buffer, buffer) for buffer in flat.buffers]
            self.x.copy_(source)
        else:
            self.x = self.scratch.copy_of("", source)


class KeepWrites(_OnCopy):
    """For ``overlap`` and ``delay=1``: the result replaces the parameters.

    What the script has written meanwhile is added to it, which takes the memory of one more model.
    """

    def stage(self, context: RoundContext, plan: Plan, multiple: int, is_read_only: bool) -> None:
        super().stage(context, plan, multiple, is_read_only)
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


class AddDifference(WriteBack):
    """Sends one part, and computes ``x <- x + pull (average - sent)`` there."""

    in_background = adds_differences = True

    def stage(self, context: RoundContext, plan: Plan, multiple: int, is_read_only: bool) -> None:
        compressor = next(iter(plan.compressors), Compressor())
        assert isinstance(compressor, Compressor)
        self._part = plan.part
        self._pull = plan.part.pull * plan.strength
        buckets = plan.part.of(self.parameters).views
        self._values = self.scratch.flat("values", buckets, compressor.dtype, multiple or 1)
        self._differences = self._values
        if compressor.dtype is None:  # a compressor with a dtype of its own works in place
            self._differences = self.scratch.flat("differences", buckets, None, multiple or 1)
        if multiple:
            self.flat = list(zip(self._values.buffers, self._differences.buffers, strict=True))
        pairs = zip(buckets, self._values.views, strict=True)
        for _, matching in groupby(pairs, lambda pair: (pair[0][0].device, pair[0][0].dtype)):
            sources, places = zip(*((v, _split_like(v, flat)) for v, flat in matching), strict=True)
            torch._foreach_copy_(list(chain(*places)), list(chain(*sources)))

    def read(self, bucket: int) -> tuple[Tensor, Tensor]:
        return self._values.views[bucket], self._differences.views[bucket]

    def write(self, bucket: int, result: Tensor) -> None:
        """Leave the result where it is."""

    def tensors(self) -> list[Tensor]:
        return self._values.buffers + self._differences.buffers

    def gather_in_node(self, transport: Transport) -> None:
        """Clear this rank's shard of a skipped round, so all ranks add the same differences."""
        if not self.flat:  # the round's thread has gathered them
            self.agree_on_applying(transport.levels()[:-1])
        elif self.may_apply is not None:
            for values, differences in self.flat:
                transport.share(values, differences)[2].mul_(self.may_apply.to(values.device))
            self.may_apply = None
        super().gather_in_node(transport)

    def _update(self, parameters: Buckets) -> None:
        if self.may_apply is not None:
            for buffer in self._differences.buffers:
                buffer.mul_(self.may_apply.to(buffer.device))
        buckets = self._part.of(parameters).views
        for views, difference in zip(buckets, self._differences.views, strict=True):
            differences = _split_like(views, difference.to(views[0].dtype))
            torch._foreach_add_(views, differences, alpha=self._pull)


class AddDecoded(WriteBack):
    """Like :class:`AddDifference`, but without a copy of the values.

    A compressor of the whole model reads the parameters, and adds the differences in place.
    """

    in_background = adds_differences = True

    def stage(self, context: RoundContext, plan: Plan, multiple: int, is_read_only: bool) -> None:
        (compressor,) = plan.compressors
        assert isinstance(compressor, ModelCompressor)
        compressor.rounds_new_reference = context.method.follows_link
        self._compressor = compressor
        self._strength = plan.strength
        self._tensors = compressor.encode(context.transport, self.x, plan.part, plan.mixing)

    def transfer(self) -> Iterator[Pending]:
        return self._compressor.exchange()

    def tensors(self) -> list[Tensor]:
        return self._tensors

    def gather_in_node(self, transport: Transport) -> None:
        self.may_apply = self._compressor.gather_in_node(transport, self.parameters, self.may_apply)

    def _update(self, parameters: Buckets) -> None:
        self._compressor.apply(parameters, self._strength, self.may_apply)


def _split_like(views: list[Tensor], bucket: Tensor) -> tuple[Tensor, ...]:
    return torch.split(bucket, [view.shape[-1] for view in views], dim=-1)


def write_back_for(method: Method, background: bool) -> type[WriteBack]:
    """Return the class for a round of this method; a streamed one never works in place."""
    if method.adds_differences:
        return AddDecoded if model_compressor(method.compress) else AddDifference
    if not background:
        return WriteBack
    return AddChange if method.delay > 1 else KeepWrites
