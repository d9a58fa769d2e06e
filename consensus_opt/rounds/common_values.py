"""The common model: values that all workers hold between two steps, without a further message.

One-bit streaming has its reference copy. Any other method that averages over all workers can keep
the mean that its rounds compute anyway. Gossip has neither.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

from torch import Tensor

from consensus_opt.compression.parameters import ModelCompressor, model_compressor
from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.transports.buckets import Buckets


class CommonValues(NamedTuple):
    """The common model after one step; it is valid until the next one.

    Attributes:
        x: The parameters.
        rows: Returns their common values, or None if the method has none at present.
        age: The number of latest steps of which the values know nothing, not even a write.
    """

    x: Buckets
    rows: Callable[[], list[Tensor] | None]
    age: int = 0


def keeps_mean(method: Method) -> bool:
    """Tell whether a method's common model is the mean of its latest round, which takes a copy."""
    return method.topology is None and model_compressor(method.compress) is None


class LatestMean:
    """The mean of the latest round, and before the first round the workers' starting point.

    It is not saved, because no step depends on it.

    Attributes:
        is_wanted: Whether rounds keep it.
        clock: The step of that round.
        around_round: Returns the block in which a round writes its result.
    """

    def __init__(self) -> None:
        self.is_wanted = False
        self.around_round: Callable[[], AbstractContextManager[None]] = nullcontext
        self.reset(0)

    def reset(self, clock: int) -> None:
        """Free the mean, which does not belong to the weights of this step."""
        self.clock = clock
        self._dropped_reference: list[Tensor] | None = None
        self._store = BufferStore()

    def of(self, method: Method, x: Buckets) -> Buckets | None:
        """Return the mean of these parameters if it is kept; a new one has their own values."""
        return self._store.get("mean", x) if self.is_wanted and keeps_mean(method) else None

    def common_values(
        self,
        method: Method,
        x: Buckets,
        compressor: ModelCompressor | None,
        clock: int,
        has_stepped: bool,
    ) -> CommonValues:
        """Return the reference copy of the compressor, or else the mean."""
        age = clock - self.clock
        # A write waits for the next launch, and that round's header asks for a new reference.
        agreement = 2 * method.round_trip - 1
        if (dropped := self._dropped_reference) is not None:
            if compressor is None or compressor.reference(x) is None:
                return CommonValues(x, lambda: dropped, age + agreement + 1)
            self._dropped_reference = None
        if compressor is not None and method.topology is None:
            return CommonValues(x, partial(compressor.reference, x), agreement)
        mean = self.of(method, x) if has_stepped else None
        cycle = (method.cycle - 1) * getattr(method.timing, "period", 1)
        rows = None if mean is None else mean.rows
        return CommonValues(x, lambda: rows, age + cycle)

    def keep_reference(self, compressor: ModelCompressor, x: Buckets, clock: int) -> None:
        """Keep the reference copy that this compressor is about to drop, if it is wanted.

        It stays the common model until a round has made a new one.
        """
        if self.is_wanted and (rows := compressor.reference(x)) is not None:
            self._dropped_reference = rows
            self.clock = clock
