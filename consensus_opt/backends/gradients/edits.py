"""Tells what the script has done to a gradient since it was averaged.

Scripts clip, unscale and assign gradients between ``backward()`` and ``step()``. Comparing the
values of all ranks would make the host wait for the GPU. So the identity and the version counter of
each gradient tell first whether such a comparison is needed.
"""

from enum import IntEnum
from typing import Any

from torch import Tensor
from torch.utils.weak import TensorWeakRef


class Edit(IntEnum):
    """What has happened to a gradient on one rank; the higher, the surer it needs averaging."""

    NONE = 0
    WRITTEN = 1
    """Written in place. If all ranks have done so, as in clipping, it is not averaged again."""
    SUSPECT = 2
    """Possibly written, at a time when Horovod would still average the result."""
    REPLACED = 3
    """Another tensor, or None."""
    NEW = 4
    """Not averaged in this step, or accumulated by autograd since."""


class Averaged:
    """Remembers a gradient as its all-reduce has left it; ``zero_grad()`` can still free it.

    Args:
        is_final: False if no backward pass has reached the parameter, so that the script may be
            about to fill the gradient itself.
        had_own: Whether this rank had its gradient before the all-reduce, and not just the zeros
            that ``zero_grad(set_to_none=False)`` leaves.
    """

    def __init__(self, gradient: Tensor, is_final: bool, had_own: bool) -> None:
        self._gradient = TensorWeakRef(gradient)
        self._address = _address(gradient)
        self._version = version(gradient)
        self._is_final = is_final
        self._of_others = None if had_own else gradient.detach()

    def edit(self, gradient: Tensor | None, is_complete: bool, trusts_writes: bool) -> Edit:
        """Tell how the parameter's current ``gradient`` differs from the averaged one.

        ``is_complete`` says that the script has finished with the gradient. ``trusts_writes`` says
        that a write in place need not be averaged if all ranks have made it.
        """
        if gradient is None or gradient is not self._gradient():
            return Edit.REPLACED
        if _address(gradient) != self._address:  # as after ``p.grad.data = ...``
            return Edit.REPLACED
        if is_complete and not self._is_final:
            return Edit.SUSPECT
        if version(gradient) == self._version:
            return Edit.NONE
        return Edit.WRITTEN if trusts_writes else Edit.SUSPECT

    def completed(self, assigned: Any) -> Any:
        """Return what to average if the script has assigned a gradient on only some ranks.

        If this rank had none before, its share is missing from the mean that the others still hold.
        """
        return assigned if self._of_others is None else self._of_others + assigned


def needs_average(least: int, most: int) -> bool:
    """Tell whether to average a gradient, given the lowest and highest ``Edit`` of all ranks."""
    return most > Edit.WRITTEN or least != most


def version(gradient: Tensor | None) -> int:
    """Return a number that changes with each write, except through ``.data``."""
    return -1 if gradient is None or gradient.is_inference() else gradient._version


def _address(gradient: Tensor) -> int:
    return 0 if gradient.is_sparse else gradient.data_ptr()
