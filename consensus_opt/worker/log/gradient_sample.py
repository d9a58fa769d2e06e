"""A checksum of a few gradient values, which shows whether something else averages gradients.

If it is the same on all workers, the script still all-reduces its gradients, and the summary must
not claim that those bytes were saved.
"""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.transports.tensors import in_memory_order, start_copy_to_host

INTERVAL = 16
"""Steps between two samples."""
_TENSORS = 8
_VALUES = 16


class GradientSample:
    """The latest sample of this rank's gradients. Taking it does not wait for a GPU."""

    def __init__(self) -> None:
        self._copy: Callable[[], Tensor] | None = None
        self._checksum = 0
        self.skips_next = False  # the next gradients may have been averaged on purpose

    @torch.no_grad()
    def take(self, parameters: Iterable[Tensor]) -> None:
        """Start to copy values from gradients that are spread over the model."""
        if self.skips_next:
            self.skips_next = False
            return
        found = (p.grad for p in parameters)
        dense = [grad for grad in found if grad is not None and grad.layout == torch.strided]
        rows = [in_memory_order(grad).flatten() for grad in dense[:: len(dense) // _TENSORS + 1]]
        parts = [row[:: len(row) // _VALUES + 1].to(rows[0].device, torch.float32) for row in rows]
        self._copy = start_copy_to_host(torch.cat(parts)) if parts else None
        self._checksum = 0

    def result(self) -> int:
        """Return the sample's checksum of 52 bits, or 0 if the sample proves nothing.

        That is so if it is all zeros or has overflowed: such samples agree without any averaging.
        """
        copy, self._copy = self._copy, None
        if copy is not None and (values := copy()).any() and values.isfinite().all():
            self._checksum = int(checksum(values)) % ((1 << 52) - 1) + 1
        return self._checksum
