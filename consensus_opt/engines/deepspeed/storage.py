"""Where ZeRO keeps the weights that take a worker's offsets under ``low_rank_gradients()``.

An offset is what a worker subtracts from its weights for the time of a training pass. The
interface is in ``gradient_sync/storage.py``.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.engines.deepspeed.slices import Slice
from consensus_opt.gradient_sync.storage import Offset, Storage


class WholeWeights(Storage):
    """The weights at stages 1 and 2, of which each rank has all.

    A rank has residuals, and therefore offsets, only for its own ``slices``.

    Attributes:
        slices: This rank's part of each gradient, by the ``id`` of its parameter.
    """

    def __init__(self, zero: Any) -> None:
        self._zero = zero
        self.slices: dict[int, Slice] = {}

    def values(self, parameter: Any) -> Tensor | None:
        own = self.slices[id(parameter)]
        values: Tensor = parameter.data.view(-1)[own.start : own.start + own.size]
        return values

    def first(self, parameter: Any) -> int:
        return self.slices[id(parameter)].start

    def share(self, own: Callable[[], Iterable[Offset]]) -> list[Offset]:
        """All-gather the offsets in the node, as ZeRO all-gathers the weights after a step."""
        group = self._zero.dp_process_group
        if group.size() == 1:
            return []
        shared = []
        offsets = list(own())
        for weights in (flat.data for flat in self._zero.bit16_groups_flat):
            size = len(weights) // group.size()
            before, after = group.rank() * size, (group.rank() + 1) * size
            shard = weights.new_zeros(size)
            for offset in offsets:
                start = (
                    offset.weights.data_ptr() - weights[before:].data_ptr()
                ) // weights.itemsize
                if 0 <= start < size:
                    shard[start : start + len(offset.values)] = offset.values
            gathered = torch.empty_like(weights)
            dist.all_gather_single(gathered, shard, group)
            shared.append(Offset(weights[:before], gathered[:before]))
            shared.append(Offset(weights[after:], gathered[after:]))
        return shared


class ShardedWeights(WholeWeights):
    """The weights at stage 3, where a rank shifts its shards and ZeRO gathers them shifted.

    A persistent parameter is not gathered in a pass, so it takes no offset. Such parameters are
    small.
    """

    def values(self, parameter: Any) -> Tensor | None:
        if parameter.ds_persist:
            return None
        values: Tensor = parameter.ds_tensor.data[: self.slices[id(parameter)].size]
        return values

    def first(self, parameter: Any) -> int:
        return int(self._zero.dp_process_group.rank() * parameter.partition_numel())

    def share(self, own: Callable[[], Iterable[Offset]]) -> list[Offset]:
        return []

    def after_write(self) -> None:
        stream = self._zero.parameter_offload._DeepSpeedZeRoOffload__allgather_stream
        if stream is not None:
            stream.wait_stream(torch.get_device_module(stream.device).current_stream())

    def release(self) -> None:
        self._zero.checkpoint_event_prologue()
