"""Spares a slow link the broadcast of the model with which DistributedDataParallel starts."""

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.transports.tensors import can_be_averaged


def unequal(
    tensors: Sequence[Tensor], group: dist.ProcessGroup, device: torch.device | None = None
) -> list[Tensor]:
    """Return the tensors that may differ between the ranks of a group; collective."""
    compared = [tensor for tensor in tensors if _can_be_compared(tensor)]
    if not compared:
        return list(tensors)
    own = torch.stack([checksum(tensor).to(device or compared[0].device) for tensor in compared])
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group)
    are_equal = (torch.stack(rows) == own).all(0).tolist()
    equal = {id(tensor) for tensor, is_equal in zip(compared, are_equal, strict=True) if is_equal}
    return [tensor for tensor in tensors if id(tensor) not in equal]


def _can_be_compared(tensor: Tensor) -> bool:
    return can_be_averaged(tensor) and not (tensor.is_meta or hasattr(tensor, "placements"))
