"""Finds the gradients that a script has edited differently on the workers, after the exchange.

Under plain ZeRO each value of a gradient has one owner, so such a script still trains one model.
Here each value has an owner in every worker, and the workers would drift apart. DeepSpeed's setters
write through ``.data``, which no version counter shows, and a single rank may call them. So the
workers compare a checksum before every update.

If a slice differs, each worker becomes the owner of one part of it, as if ZeRO sharded it over all
ranks. Taking the mean instead would shrink any noise that the script has added. The parts travel in
a blocking exchange, with their own residuals.
"""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.compression.checksums import checksum
from consensus_opt.engines.deepspeed.slices import Slice
from consensus_opt.log import LOG
from consensus_opt.transports import Transport
from consensus_opt.worker.alignment import differing

_BUFFER_BYTES = 1 << 24
"""Gradients are concatenated up to this size, so that a checksum needs few kernel launches."""
_WARNING = (
    "The script writes rank-dependent values to ZeRO's gradients, so step() exchanges them again. "
    "To save that time, write the same values in all workers, for example with a shared seed."
)


class GradientEdits:
    """Compares this rank's shard of the gradients with the same shard of the other workers."""

    def __init__(self, transport: Transport) -> None:
        self._levels = transport.levels()
        self._should_warn = dist.get_rank() == 0

    @torch.no_grad()
    def find(
        self, shard: Mapping[tuple[int, int], Tensor], slices: Mapping[str, Slice]
    ) -> set[str]:
        """Return the names of the slices that differ between the workers; collective.

        Those slices are changed so that their mean over the workers has, in each part, the values
        of the part's owner. The padding is cleared: it is never exchanged, but counts in the norm
        for clipping.
        """
        if self._are_workers_identical(shard):
            return set()
        if self._should_warn:
            self._should_warn = False
            LOG.warning(_WARNING)
        sizes = {(own.group, own.position): own.size for own in slices.values()}
        for place, gradient in shard.items():
            gradient[sizes.get(place, 0) :].zero_()
        names = {shard[own.group, own.position]: name for name, own in sorted(slices.items())}
        unequal = differing(list(names), self._levels[-1:])
        across = self._levels[-1]
        for gradient in unequal:
            for owner, part in enumerate(gradient.tensor_split(across.size)):
                if owner == across.rank:
                    part.mul_(across.size)
                else:
                    part.zero_()
        return {names[gradient] for gradient in unequal}

    def _are_workers_identical(self, shard: Mapping[Any, Tensor]) -> bool:
        """Compare all shards, so that every rank gets the same answer; collective."""
        buffers = fill(shard, most_bytes=_BUFFER_BYTES)
        parts = [_checksum([shard[place] for place in places]) for places in buffers]
        sums = checksum(torch.stack(parts))
        for level in reversed(self._levels):
            sums = level.gather(sums.flatten())
        by_shard = sums.view(-1, self._levels[-1].size)
        return bool((by_shard == by_shard[:, :1]).all())


def _checksum(gradients: list[Tensor]) -> Tensor:
    """Return a checksum of flat tensors of one dtype, which are read as 64-bit words for speed."""
    first = gradients[0]
    missing_bytes = -sum(gradient.nbytes for gradient in gradients) % 8
    padding = first.new_zeros(missing_bytes // first.itemsize)
    return checksum(torch.cat([*gradients, padding]).view(torch.int64))
