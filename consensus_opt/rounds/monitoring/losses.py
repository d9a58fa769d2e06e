"""The mean of the training losses between two records, which never makes the host wait."""

from collections.abc import Callable
from numbers import Real

import torch
from torch import Tensor

from consensus_opt.rounds.statistics import with_step
from consensus_opt.transports.tensors import local, start_copy_to_host


class MeanLoss:
    """Adds up the finite losses on their device."""

    def __init__(self) -> None:
        self._sums: Tensor | None = None  # the sum of the losses, and their number
        self._copy: Callable[[], Tensor] | None = None

    def add(self, loss: object) -> None:
        """Add a loss, or the mean of the stacked workers' losses.

        Anything else is ignored, because ``step()`` may return any object.
        """
        if isinstance(loss, Real):
            loss = torch.tensor(float(loss), device="cpu")
        if not (isinstance(loss, Tensor) and loss.is_floating_point()):
            return
        value = local(loss.detach()).float().mean()
        self._sums = with_step(value.new_zeros(2) if self._sums is None else self._sums, value)

    def take(self) -> float | None:
        """Return the mean loss since the last call, or None if there is none.

        Losses on a GPU are returned one call later, so that the host does not wait.
        """
        sums, self._sums = self._sums, None
        arrived, self._copy = self._copy, None
        if sums is not None and sums.is_cuda:
            self._copy = start_copy_to_host(sums)
        elif sums is not None:
            arrived = sums.cpu
        if arrived is None:
            return None
        total, count = arrived().tolist()
        return total / count if count else None
