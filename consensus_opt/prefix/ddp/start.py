"""Spares a slow link the two copies of the model with which DistributedDataParallel starts.

Its constructor broadcasts the weights, and it averages the gradients of the first step, which comes
before a hidden optimizer can take over.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends.ddp import between_workers
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.compression.checksums import checksum
from consensus_opt.gradient_sync.ddp import BucketHook
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.transports.tensors import can_be_averaged


def unequal(tensors: Sequence[Tensor], group: Any, device: Any = None) -> list[Tensor]:
    """Return the tensors that may differ between the ranks of a group; collective."""
    compared = [each for each in tensors if _can_be_compared(each)]
    if not compared:
        return list(tensors)
    own = torch.stack([checksum(each).to(device or compared[0].device) for each in compared])
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group)
    are_equal = (torch.stack(rows) == own).all(0).tolist()
    equal = {id(each) for each, is_equal in zip(compared, are_equal, strict=True) if is_equal}
    return [each for each in tensors if id(each) not in equal]


def _can_be_compared(tensor: Tensor) -> bool:
    return can_be_averaged(tensor) and not (tensor.is_meta or hasattr(tensor, "placements"))


def first_gradients(ddp: Any, replica_size: ReplicaSize) -> BucketHook:
    """Return a hook that averages buckets as ``quantized_gradients()`` does; collective."""
    exchange = exchange_for(quantized_gradients())
    exchange.connect(between_workers(replica_size, None) or TorchTransport())
    exchange.open()
    return BucketHook(ddp, exchange)
