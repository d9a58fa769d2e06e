"""The values that are searched for NaN, and under streaming also for the script's writes."""

from collections.abc import Iterable
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from consensus_opt.transports.tensors import bits_of, norms, searched_views

_SMALL = 8192
"""On a CPU, tensors of up to this many values are concatenated, to save an operation for each."""


class Searched:
    """Holds the ``searched_views`` of some tensors in ``views``, and reads them in few calls."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self.views = searched_views(tensors)
        self._is_on_cpu = all(view.is_cpu for view in self.views)
        self._large: dict[int, Tensor] = {}
        small: dict[torch.dtype, dict[int, Tensor]] = {}
        for i, view in enumerate(self.views if self._is_on_cpu else ()):
            real = torch.view_as_real(view) if view.is_complex() else view
            real = real.view(-1) if real.is_contiguous() else real.squeeze()
            is_small = real.dim() == 1 and 0 < real.numel() <= _SMALL
            (small.setdefault(real.dtype, {}) if is_small else self._large)[i] = real
        self._small = [list(each.values()) for each in small.values()]
        self._positions = [np.array(list(each)) for each in small.values()]
        self._starts = [np.array([0, *accumulate(map(len, each[:-1]))]) for each in self._small]

    def gathered(self) -> list[Tensor]:
        """Return the same values in fewer tensors."""
        if not self._is_on_cpu:
            return self.views
        return [*map(torch.cat, self._small), *self._large.values()]

    def checksums(self) -> Tensor:
        """Return one checksum for each view, to detect writes.

        On a CPU it is the sum of the values' bit patterns. On a GPU it is the sum of the absolute
        values, which takes two kernel launches for all views.
        """
        if not self._is_on_cpu:
            return norms(self.views, 1)
        sums = np.empty(len(self.views))
        for views, positions, starts in zip(
            self._small, self._positions, self._starts, strict=True
        ):
            bits = bits_of(torch.cat(views)).numpy()
            sums[positions] = np.add.reduceat(bits, starts, dtype=bits.dtype)
        for i, view in self._large.items():
            integers = bits_of(view)
            sums[i] = integers.sum(dtype=integers.dtype).item()
        return torch.from_numpy(sums)
