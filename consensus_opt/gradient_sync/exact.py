"""The messages of one bucket under ``bits=32``: an all-reduce that quantizes nothing.

Each node owns a slice of the bucket, and adds the nodes' values in the order of the nodes. So the
result does not depend on the buckets, which DDP rebuilds after a resume; the result of a ring
all-reduce would. Two nodes swap the whole bucket, which takes the same bytes in one stage.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from consensus_opt.gradient_sync.layout import Place
from consensus_opt.transports.point_to_point import AllToAll
from consensus_opt.transports.transport import Done, Pending, Transport, arithmetic_dtype


class ExactMessages:
    """Takes the place of ``BucketMessages``: each rank of a node all-reduces one shard."""

    sums: Tensor | None = None

    @torch.inference_mode(False)  # other threads write to the messages
    def __init__(self, flat: Tensor, place: Place) -> None:
        self.flat = flat
        self.plain_bytes = flat.nbytes
        shard = flat.tensor_split(place.ranks, dim=-1)[place.rank]
        self._worker = place.worker or 0
        self._is_pair = place.workers == 2
        self._slices = (shard, shard) if self._is_pair else shard.tensor_split(place.workers, -1)
        self._own = self._slices[self._worker]
        self._received = [
            self._own if worker == place.worker else torch.empty_like(self._own)
            for worker in range(place.workers)
        ]
        self.bytes_sent = shard.nbytes + (place.workers - 2) * self._own.nbytes

    def send(self, reduced: Pending, across: AllToAll) -> Pending:
        """Send each owner its slice, once this node has averaged the bucket."""
        reduced.wait()
        return across.start_all_to_all(_as_bytes(self._slices), _as_bytes(self._received))

    def receive(self, across: AllToAll, sent: Pending) -> Pending:
        """Average this node's slice, and start to exchange the means."""
        sent.wait()
        if self._is_pair and self._own.dtype == arithmetic_dtype(self._own.dtype):
            self._own.add_(self._received[1 - self._worker]).div_(2)  # the same in either order
        else:
            self._own.copy_(_mean(self._received))
        if self._is_pair:
            return Done()
        means = [self._own] * len(self._slices)
        return across.start_all_to_all(_as_bytes(means), _as_bytes(self._slices))

    def decode_shards(self, inside: Transport) -> None:
        inside.all_gather(self.flat)

    def simulate(self) -> None:
        """Average a bucket of stacked workers in this process; ``flat`` has a row for each."""
        self.flat[:] = _mean(self.flat.unbind())


def _mean(values: Sequence[Tensor]) -> Tensor:
    total = values[0].to(arithmetic_dtype(values[0].dtype), copy=True)
    for each in values[1:]:
        total += each
    return total.div_(len(values))


def _as_bytes(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [each.view(torch.uint8) for each in tensors]
