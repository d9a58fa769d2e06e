"""``low_rank_gradients()`` with ZeRO's optimizer in main memory.

ZeRO copies each reduced gradient to the host during the backward pass, and records its norm and
whether it has overflowed. The exchange follows the pass, on the weights' device. It then corrects
those records, so that they describe the mean.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from consensus_opt.engines.deepspeed.gradients import PARTITIONS, ZeROAverager
from consensus_opt.engines.deepspeed.slices import Slice


class OffloadedAverager(ZeROAverager):
    """Averages the gradients of this rank's master weights with those of the other workers."""

    _may_overlap = False

    def _find_slices(self) -> Iterator[tuple[Any, Slice]]:
        """Yield slices whose ``position`` is their start in the gradient of the flat master."""
        zero = self._zero
        for parameter in self._group_of:
            place = zero.grad_position.get(zero.get_param_id(parameter))
            if place is None:
                continue
            if self._stage == 3:
                group, position, size = map(int, place)
                start = 0
                size = min(size, parameter.ds_numel - zero.dp_process_group.rank() * size)
            else:
                group, start, position, size = map(int, place)
            if size > 0:
                yield parameter, Slice(group, position, position, start, size)

    def _slice_in_shard(self, name: str) -> Tensor:
        zero = self._zero
        own = self._slices[name]
        if self._stage == 3:
            master = zero.fp32_partitioned_groups_flat[own.group]
        else:
            master = zero.single_partition_of_fp32_groups[own.group]
        gradient: Tensor = master.grad.view(-1)[own.position : own.position + own.size]
        return gradient

    def _shard(self) -> dict[tuple[int, int], Tensor]:
        places = {(own.group, own.position): name for name, own in self._slices.items()}
        return {place: self._slice_in_shard(places[place]) for place in sorted(places)}

    def _finish(self) -> None:
        if self._engine.device.type != "cpu":  # the copies to the host do not block
            torch.accelerator.synchronize()
        super()._finish()
        self._note_gradients(set(self._slices))

    def _average_again(self, names: set[str], tag: str = "") -> None:
        super()._average_again(names, tag)
        self._note_gradients(names)

    @torch.no_grad()
    def _note_gradients(self, names: set[str]) -> None:
        """Replace the norms and overflow flags that ZeRO has recorded by those of the mean."""
        zero = self._zero
        for name in names:
            parameter = self._parameters[name]
            gradient = self._slice_in_shard(name)
            norm = torch.linalg.vector_norm(gradient, dtype=torch.float64)
            zero.norm_for_param_grads[zero.get_param_id(parameter)] = norm
            if self._stage == 3:  # it accumulates in the partition, and looks there for an overflow
                getattr(zero, PARTITIONS)[parameter.ds_id][: len(gradient)].copy_(gradient)
            elif not norm.isfinite():
                zero.local_overflow = True
