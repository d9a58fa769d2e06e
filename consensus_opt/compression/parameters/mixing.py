"""Averages buckets between the workers, as they are or through a compressor."""

from collections.abc import Iterator

import torch
from torch import Tensor

from consensus_opt.compression.parameters.plain import Compressor, Matrices
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.transport import Pending, Transport, arithmetic_dtype


def transfers(transport: Transport, x: Buckets, matrices: Matrices) -> Iterator[Iterator[Pending]]:
    """Yield for each bucket a generator that averages it in place."""

    def transfer(number: int) -> Iterator[Pending]:
        values = x.read(number)
        yield from mixed(transport, values, values, matrices)
        x.write(number, values)

    return map(transfer, range(len(x)))


def mixed(
    transport: Transport,
    values: Tensor,
    target: Tensor,
    matrices: Matrices,
    compression: Compressor | None = None,
    weight: Tensor | None = None,
) -> Iterator[Pending]:
    """Average one bucket between the workers, each rank of a worker one shard of it.

    ``target`` gets the result, and may be ``values``. ``weight`` is this worker's, of shape
    ``batch`` and 1 on average; None stands for equal weights.
    """
    if weight is not None:
        values = target.copy_(weighted(values, weight))
    across, shard, out = transport.share(values, target)
    yield from (compression or Compressor()).average(across, shard, matrices, out)
    transport.put_together(target)


def weighted(values: Tensor, weight: Tensor) -> Tensor:
    """Return the values times the worker's weight; 0 times inf or nan is 0."""
    if weight.dim():  # of stacked workers
        factor = weight.to(values.device, arithmetic_dtype(values.dtype)).unsqueeze(-1)
        return torch.where(factor > 0, values * factor, 0.0).to(values.dtype)
    # A number goes to a GPU with the kernel; for a tensor the host would wait.
    return values * weight.item() if weight > 0 else torch.zeros_like(values)
