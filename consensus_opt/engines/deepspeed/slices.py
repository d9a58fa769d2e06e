"""Finds the part of each parameter's gradient that lies in this rank's ZeRO shard."""

from collections.abc import Iterator
from typing import Any, NamedTuple


class Slice(NamedTuple):
    """Where ZeRO keeps this rank's part of one parameter's gradient.

    Attributes:
        group: The index of the parameter group; at stage 3, of the sub-group.
        position: The index in that group's ``averaged_gradients``, which also lists padding.
        unpadded_position: The index among the parameters of the group that this rank holds.
        start: The offset in the flattened gradient; at stage 3, in this rank's partition of it.
        size: The number of values.
    """

    group: int
    position: int
    unpadded_position: int
    start: int
    size: int

    @property
    def key(self) -> str:
        """The name of the slice in the exchange. Checkpoints store its residuals under this key."""
        return f"{self.group} {self.position}"


def find_slices(zero: Any, stage: int) -> Iterator[tuple[Any, Slice]]:
    """Yield each parameter of which this rank holds values, together with its slice.

    ``zero`` is ZeRO's optimizer. It must have reduced the gradients of a backward pass.
    """
    rank = zero.dp_process_group.rank()
    for group, gradients in zero.averaged_gradients.items():
        positions = (
            i for i, gradient in enumerate(gradients) if not hasattr(gradient, "_zero_padding")
        )
        parameters = zero.fp16_groups[group] if stage == 3 else zero.params_in_partition[group]
        pairs = zip(positions, parameters, strict=False)
        for unpadded_position, (position, parameter) in enumerate(pairs):
            start = 0
            size = gradients[position].numel()
            if stage == 3:
                # Leave out the partition's padding. ZeRO never clears it, so a NaN would stay.
                size = min(size, parameter.ds_numel - rank * size)
            elif unpadded_position == 0:  # the shard may begin in the middle of a parameter
                start = int(zero.first_offset[group])  # a float before DeepSpeed 0.19.7
            if size > 0:
                yield parameter, Slice(group, position, unpadded_position, start, size)
