"""The interface of compressors of buckets, and the one that sends values as they are."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.point_to_point import Message, PointToPoint
from consensus_opt.transports.transport import Done, Pending, Transport

type Matrices = Sequence[MixingMatrix] | None
"""The mixing matrix of each exchange of a round; None for one all-reduce."""


class Part(NamedTuple):
    """Which elements a round sends. The whole model is part 0 of 1.

    Attributes:
        number: The first of its parts.
        total: The number of equal parts of the model.
        pull: The factor of ``average - value`` in a streamed round.
        size: The number of parts that it sends; after the last one comes part 0.
        steps: The steps until they are applied.
        is_awaited: Whether the step blocks until they are applied.
        mean_gain: The factor on the one-bit message of a shard's mean, in place of ``pull``.
        bits: The bits per parameter; only a blocking step sends more than one.
    """

    number: int = 0
    total: int = 1
    pull: float = 1.0
    size: int = 1
    steps: int = 1
    is_awaited: bool = False
    mean_gain: float = 1.0
    bits: int = 1

    def of(self, x: Buckets) -> Buckets:
        """Return views of the elements of one part."""
        return x.parts(self.total)[self.number]


class Compressor:
    """Averages one bucket between workers; this base class does not compress.

    Its methods are generators: they start an operation, yield it, and resume when it is complete.

    Attributes:
        dtype: The dtype that ``difference`` takes and returns; None for that of the parameters.
        is_stateful: Whether ``buffers`` carry state from round to round. That state is bound to one
            bucket, and is saved in checkpoints.
        buffers: That state.
    """

    dtype: torch.dtype | None = None
    is_stateful = False
    buffers: Sequence[Tensor] = ()

    def average(
        self, transport: Transport, values: Tensor, matrices: Matrices, out: Tensor
    ) -> Iterator[Pending]:
        """Write the result of all exchanges of a round to ``out``, which may be ``values``."""
        for mixing in [None] if matrices is None else matrices:
            yield from self._exchange(transport, values, mixing, out)
            values = out

    def difference(
        self, transport: Transport, values: Tensor, matrices: Matrices, out: Tensor
    ) -> Iterator[Pending]:
        """Write ``average - values`` to ``out``; 0 where it is not finite (masks with -inf)."""
        yield from self.average(transport, values, matrices, out)
        out.sub_(values).nan_to_num_(0.0, 0.0, 0.0)

    def _exchange(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix | None, out: Tensor
    ) -> Iterator[Pending]:
        if mixing is None:
            yield transport.start_mean(values, out)
        else:
            yield transport.start_exchange(values, mixing, out)

    def holds_result(self, matrices: Matrices) -> bool:
        """Tell whether :meth:`send` leaves the result of such a round in ``buffers``."""
        return False

    def send(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix | None
    ) -> Iterator[Pending]:
        """Exchange the messages of a round whose result this compressor holds."""
        raise NotImplementedError

    def received(self) -> Compressor:
        """Return a compressor that reads the result of the last ``send``, and sends nothing."""
        raise NotImplementedError

    def copy(self, device: str | None = None) -> Compressor:
        """Return a compressor whose state later rounds do not change."""
        return self


def post(transport: Transport, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
    """Start point-to-point messages, and count their bytes."""
    assert isinstance(transport, PointToPoint)  # see check_transport
    transport.bytes_sent += sum(len(data) for _, data in sends)
    return transport.post(sends, receives)


def all_to_all(transport: Transport, message: Tensor, received: Tensor) -> Pending:
    """Send row j of ``batch + (n, k)`` to worker j, and receive a row from each."""
    if transport.batch:
        transport.bytes_sent += transport.size * (transport.size - 1) * message.shape[-1]
        received.copy_(message.transpose(0, 1))
        return Done()
    received[transport.rank] = message[transport.rank]
    assert isinstance(transport, PointToPoint)  # see check_transport
    transport.bytes_sent += (transport.size - 1) * message.shape[-1]
    return transport.start_all_to_all(message.unbind(), received.unbind())
