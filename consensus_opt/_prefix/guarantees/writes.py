"""Finds the weights that a script has written itself, which the common model must not hide.

A write that recurs in every step, such as a clamp or a mask, is a part of the training. The common
model follows it closely, and only has to keep the zeros and the bounds exact. After any other write
a tensor keeps its own values, until the common model has caught up with it.

The checksums are those of ``rounds/probes.py``. They stay on the device until a script evaluates.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from itertools import islice
from operator import is_

import numpy as np
import torch
from torch import Tensor

from consensus_opt.rounds.probes import Searched
from consensus_opt.transports.tensors import addresses, local, start_copy_to_device

_SCALAR = 16
"""A tensor of at most so many values, such as a temperature, may reach its bound only at times."""
_MEMORY = 6
_SCALARS_MEMORY = 200
"""A write is routine if another one came at most so many steps before it."""
_NEVER = 1e6


class Write(Enum):
    """What the script has done to a tensor."""

    NONE = auto()
    ROUTINE = auto()
    NEW = auto()


class ScriptWrites:
    """Compares some weights with the values that the last step has left."""

    def __init__(self) -> None:
        self._tensors: list[Tensor] = []
        self._addresses: list[int] = []
        self._searched = Searched([])
        self._sums: Tensor | None = None

    def note(self, tensors: Sequence[Tensor]) -> None:
        """Take the present values as those to compare with."""
        ordered = sorted(tensors, key=lambda each: each.itemsize == 2)  # as norms() orders them
        are_same = len(ordered) == len(self._tensors) and all(map(is_, ordered, self._tensors))
        self._tensors = ordered
        if not ordered:
            self._sums = None
            return
        self._sums = self._checksums()
        if not are_same or self._since_any.shape != self._sums.shape:
            self._forget_writes(self._sums)

    def _checksums(self) -> Tensor:
        places = addresses(self._tensors)
        if places != self._addresses:
            self._addresses = places
            self._searched = Searched(self._tensors)
        return self._searched.checksums()

    def _forget_writes(self, sums: Tensor) -> None:
        self._since_any = torch.full_like(sums, _NEVER)  # in steps, for each searched view
        self._since_new = torch.full_like(sums, _NEVER)
        memory = [_SCALARS_MEMORY if each.numel() <= _SCALAR else _MEMORY for each in self._tensors]
        self._memory = start_copy_to_device(np.repeat(memory, self._views()), sums.device)

    def _views(self) -> list[int]:
        """Return the number of each tensor's views: large matrices have a row and a column."""
        is_sampled = len(self._searched.views) > len(self._tensors)
        return [
            1 + (is_sampled and each.is_cpu and local(each).dim() > 1) for each in self._tensors
        ]

    def _changed(self) -> Tensor:
        assert self._sums is not None
        now = self._checksums()
        if now.shape != self._sums.shape or now.device != self._sums.device:  # the model has moved
            return torch.ones_like(self._sums, dtype=torch.bool)
        return now != self._sums

    def count(self) -> None:
        """Remember the writes since the last step, just before the next one."""
        if self._sums is None:
            return
        is_changed = self._changed()
        is_new = is_changed & (self._since_any >= self._memory)
        self._since_any.add_(1).masked_fill_(is_changed, 0)
        self._since_new.add_(1).masked_fill_(is_new, 0)
        self._sums = None

    def find(self, age: int) -> dict[int, Write]:
        """Return by ``id`` what was written since the last step, or ``age`` steps before it."""
        if self._sums is None:
            return dict.fromkeys(map(id, self._tensors), Write.NEW)
        counts = self._views()
        is_changed = self._changed()
        is_new = (is_changed & (self._since_any >= self._memory)) | (self._since_new < age)
        levels = iter(torch.where(is_new, 2, is_changed.long()).tolist())
        found = (max(islice(levels, count), default=2) for count in counts)
        kinds = list(Write)
        return {id(each): kinds[level] for each, level in zip(self._tensors, found, strict=True)}


def constrained(common: Tensor, own: Tensor) -> Tensor | None:
    """Return the common values of a tensor with a routine write, or None if that is no constraint.

    A mask leaves zeros, and a clamp leaves several values at a bound.
    """
    if not own.numel() or own.is_complex():
        return None
    is_scalar = own.numel() <= _SCALAR
    lowest, highest = own.aminmax()
    is_zero = own == 0
    has_floor = bool((own == lowest).sum() > 1)
    has_ceiling = bool((own == highest).sum() > 1)
    if not (is_scalar or has_floor or has_ceiling or is_zero.any()):
        return None
    values = common.to(own).masked_fill(is_zero, 0)
    values = values.clamp_(min=lowest) if has_floor else values
    return values.clamp_(max=highest) if has_ceiling else values
