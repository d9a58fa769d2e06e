"""Where ZeRO keeps the weights that take a worker's offsets under ``low_rank_gradients()``."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.engines.deepspeed.slices import Slice
from consensus_opt.gradient_sync.storage import Offset, Storage


class WholeWeights(Storage):
    """At stages 1 and 2 a rank has all weights, but the residuals of its own ``slices`` alone.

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
        for weights in (each.data for each in self._zero.bit16_groups_flat):
            size = len(weights) // group.size()
            before, after = group.rank() * size, (group.rank() + 1) * size
            shard = weights.new_zeros(size)
            for each in offsets:
                start = (each.weights.data_ptr() - weights[before:].data_ptr()) // weights.itemsize
                if 0 <= start < size:
                    shard[start : start + len(each.values)] = each.values
            gathered = torch.empty_like(weights)
            dist.all_gather_single(gathered, shard, group)
            shared.append(Offset(weights[:before], gathered[:before]))
            shared.append(Offset(weights[after:], gathered[after:]))
        return shared


class ShardedWeights(WholeWeights):
    """At stage 3 a rank shifts its shards, which ZeRO then gathers with their offsets.

    A persistent parameter is not gathered in a pass, so it takes no offset. Those are small.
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
