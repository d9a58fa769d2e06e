"""Where a round reads its values, and how its result reaches the parameters.

``AddChange`` and ``AddDifference`` round differently, and so stay apart: resumed runs have to be
bitwise identical.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.transports.buckets import Buckets


class Part(NamedTuple):
    """Which elements a round sends: one of ``total`` equal parts, and how hard they are pulled.

    The whole model is part 0 of 1.
    """

    number: int = 0
    total: int = 1
    pull: float = 1.0

    def of(self, x: Buckets) -> Buckets:
        """Return views of these elements."""
        return x.parts(self.total)[self.number]


class Staging(NamedTuple):
    """How a round wants its values prepared.

    Attributes:
        part: Which elements.
        dtype: To which they are cast; None for their own.
        multiple: If not 0, they lie in one flat buffer for each dtype, padded to a multiple of it.
        is_read_only: Whether they stay unchanged until the round is applied.
    """

    part: Part
    dtype: torch.dtype | None
    multiple: int
    is_read_only: bool


class WriteBack:
    """Averages the parameters in place, in the foreground; subclasses work on copies.

    Args:
        parameters: Of the round.
        snapshot: Their values when the round began, for :class:`AddChange`.
        scratch: Holds the copies from round to round.

    Attributes:
        in_background: Whether the model may compute while the round is in flight.
        adds_differences: Whether the result is ``average - value``, and not the new values.
        allows_writes: Whether the script may write and load parameters in every step, although a
            round is always in flight.
        x: The values of the round; in ``applying`` its result.
        flat: Flat buffers with the values and for the result, if ``Staging`` asked for them.
    """

    in_background = adds_differences = allows_writes = False

    def __init__(self, parameters: Buckets, snapshot: Buckets | None, scratch: BufferStore) -> None:
        self.parameters = self.x = parameters
        self._snapshot, self.scratch = snapshot, scratch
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

    def accept_writes(self) -> None:
        """Take the parameters for unchanged: ``averaged()`` has restored their values."""

    def check_unchanged(self, clock: int) -> None:
        """Raise ``RuntimeError`` if the result would overwrite what the script has written."""

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        """Let ``finish`` complete ``x``, and the block correct it; then update ``parameters``."""
        finish()
        yield


class Overwrite(WriteBack):
    """Averages a copy, which then replaces the parameters: for ``overlap`` and ``delay=1``."""

    in_background = True

    def stage(self, staging: Staging) -> None:
        source = self._snapshot or self.parameters
        if self._snapshot and staging.is_read_only:
            self.x = self._snapshot
        elif staging.multiple:
            flat = self.scratch.flat("", [[row] for row in source.rows], None, staging.multiple)
            self.x, self.flat = source.like(flat.views), [(each, each) for each in flat.buffers]
            self.x.copy_(source)
        else:
            self.x = self.scratch.copy_of("", source)
        self.accept_writes()

    def accept_writes(self) -> None:
        self._versions = [tensor._version for tensor in self.parameters.tensors]

    def check_unchanged(self, clock: int) -> None:
        if self._versions != [tensor._version for tensor in self.parameters.tensors]:
            raise RuntimeError(
                f"parameters were changed after step {clock - 1}, while a round was in flight that "
                "would overwrite them; load models before optimizer.step(), or use a delay of 2 "
                "in place of overlap, which adds what a round has changed"
            )

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        finish()
        yield
        parameters.copy_(self.x)


class AddChange(Overwrite):
    """Averages a snapshot, and computes ``x <- (x - snapshot) + result``: for a longer delay."""

    def check_unchanged(self, clock: int) -> None:
        """Allow writes: local steps go on, and nothing is overwritten."""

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
    """Sends one part, and computes ``x <- x + pull (average - sent)`` there: for streaming."""

    in_background = adds_differences = allows_writes = True

    def stage(self, staging: Staging) -> None:
        self._part, multiple = staging.part, staging.multiple or 1
        buckets = staging.part.of(self.parameters).views
        self._values = self._differences = self.scratch.flat(
            "values", buckets, staging.dtype, multiple
        )
        if staging.dtype is None:  # a compressor with a dtype of its own works in place
            self._differences = self.scratch.flat("differences", buckets, None, multiple)
        if staging.multiple:
            self.flat = list(zip(self._values.buffers, self._differences.buffers, strict=True))
        for views, values in zip(buckets, self._values.views, strict=True):
            torch._foreach_copy_(_split_like(views, values), views)

    def read(self, bucket: int) -> tuple[Tensor, Tensor]:
        return self._values.views[bucket], self._differences.views[bucket]

    def write(self, bucket: int, result: Tensor) -> None:
        """Leave the result where it is."""

    def tensors(self) -> list[Tensor]:
        return self._values.buffers + self._differences.buffers

    @contextmanager
    def applying(self, parameters: Buckets, finish: Callable[[], None]) -> Iterator[None]:
        finish()
        buckets = self._part.of(parameters).views
        for views, difference in zip(buckets, self._differences.views, strict=True):
            differences = _split_like(views, difference.to(views[0].dtype))
            torch._foreach_add_(views, differences, alpha=self._part.pull)
        yield


def _split_like(views: list[Tensor], bucket: Tensor) -> tuple[Tensor, ...]:
    return torch.split(bucket, [view.shape[-1] for view in views], dim=-1)


def write_back_of(method: Method, background: bool) -> type[WriteBack]:
    """Return how a round of this method writes its result."""
    if method.adds_differences:
        return AddDifference
    if not background:
        return WriteBack
    return AddChange if method.delay > 1 else Overwrite
