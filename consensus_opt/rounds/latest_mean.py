"""The mean of the latest round, which a script under ``consensus-opt run`` evaluates and saves."""

from typing import NamedTuple

from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.transports.buckets import Buckets


def computes_mean(method: Method) -> bool:
    """Tell whether each round of a method gives all workers the same mean of the whole model."""
    return method.topology is None and not method.adds_differences


class Mean(NamedTuple):
    """The parameters of a round, and the workers' mean of each parameter as a flat tensor."""

    parameters: Buckets
    rows: list[Tensor]


class LatestMean:
    """Keeps the mean that a round computes anyway. It is not saved, because no step depends on it.

    Attributes:
        unread: The mean of the latest round, until it is taken.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Free the mean, which does not belong to the present weights."""
        self.unread: Mean | None = None
        self._store = BufferStore()

    def buffer_for(self, method: Method, x: Buckets) -> Buckets | None:
        """Return where a round has to write the mean of these parameters, if it computes one."""
        return self._store.get("mean", x) if computes_mean(method) else None

    def take(self) -> Mean | None:
        """Return the mean if a round has ended since the last call, or else None.

        The next round overwrites the returned tensors.
        """
        mean, self.unread = self.unread, None
        return mean
