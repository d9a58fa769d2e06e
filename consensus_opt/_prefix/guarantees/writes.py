"""Finds the weights that a script has written itself, which the common model must not hide.

A write that recurs in every step, such as a clamp or a mask, is a part of the training. The common
model follows it closely, and only has to keep the zeros and the bounds exact. After any other write
a tensor keeps its own values, until the common model has caught up with it.

The checksums are those of ``rounds/probes.py``. They stay on the device until a script evaluates.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from operator import is_
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt._prefix.guarantees.weights import storage_of
from consensus_opt.rounds.probes import Searched
from consensus_opt.transports.tensors import addresses, local, start_copy_to_device

_SCALAR = 16
"""A tensor of at most so many values, such as a temperature, may reach its bound only at times."""
_MEMORY = 6
_SCALARS_MEMORY = 200
"""Writes belong to one series if at most so many steps lie between them."""
_ROUTINE = 2
"""A write is routine after so many earlier ones in its series."""
_BEYOND_BOUND = 16
"""If so many common values exceed a bound, then each worker has some at it, and so knows it."""
_NEVER = 1e6


class Written(NamedTuple):
    """What the script has done to a tensor; by default, it has just written it.

    Attributes:
        is_routine: Whether it writes the tensor again and again.
        is_changed: Whether the tensor has changed since the last step.
        steps: The steps since its last write that was not routine.
    """

    is_routine: bool = False
    is_changed: bool = True
    steps: float = 0


class ScriptWrites:
    """Compares some weights with the values that the last step has left."""

    def __init__(self) -> None:
        self._tensors: list[Tensor] = []
        self._addresses: list[int] = []
        self._searched = Searched([])
        self._sums: Tensor | None = None
        self._versions: list[int] = []

    def note(self, tensors: Sequence[Tensor]) -> None:
        """Take the present values as those to compare with."""
        ordered = sorted(tensors, key=lambda each: each.itemsize == 2)  # as norms() orders them
        are_same = len(ordered) == len(self._tensors) and all(map(is_, ordered, self._tensors))
        self._tensors = ordered
        self._versions = [each._version for each in ordered]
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
        self._series = torch.zeros_like(sums)  # the writes so far in the present one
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

    @contextmanager
    def unnoticed(self) -> Iterator[None]:
        """Return a block for writes of our own, which restore the values but raise the versions."""
        before = [each._version for each in self._tensors]
        yield
        self._versions = [
            noted + tensor._version - earlier
            for noted, tensor, earlier in zip(self._versions, self._tensors, before, strict=True)
        ]

    def count(self) -> None:
        """Remember the writes since the last step, just before the next one."""
        if self._sums is None:
            return
        is_changed = self._changed()
        self._since_new.add_(1).masked_fill_(is_changed & (self._series < _ROUTINE), 1)
        # A clamp seldom changes a tensor, but raises its version each time.
        has_new_version = [
            t._version != v for t, v in zip(self._tensors, self._versions, strict=True)
        ]
        if any(has_new_version):
            of_views = np.repeat(has_new_version, self._views())
            is_changed |= start_copy_to_device(of_views, is_changed.device)
        self._since_any.add_(1).masked_fill_(is_changed, 0)
        self._series.add_(is_changed).masked_fill_(self._since_any >= self._memory, 0)
        self._sums = None

    def find(self) -> dict[int, Written]:
        """Return what has happened to each tensor, by its ``id``."""
        if self._sums is None:
            return dict.fromkeys(map(id, self._tensors), Written())
        is_routine = self._series >= _ROUTINE
        is_changed = self._changed()
        steps = self._since_new.masked_fill(is_changed & ~is_routine, 0)
        of_views = iter(torch.stack([is_routine, is_changed, steps], dim=1).tolist())
        found = {}
        for tensor, count in zip(self._tensors, self._views(), strict=True):
            are_routine, are_changed, all_steps = zip(*islice(of_views, count), strict=True)
            found[id(tensor)] = Written(any(are_routine), any(are_changed), min(all_steps))
        return found


def unwritten(
    weights: Iterable[tuple[Tensor, Tensor]],
    writes: dict[int, Written],
    age: int,
    has_other_write: bool,
) -> list[tuple[Tensor, Tensor]]:
    """Return the weights whose common values hide no write of the script, with those values.

    Behind a routine write another may hide, as when a script copies in its moving average. That is
    assumed if there is a new write beside it, or if all tensors have changed without a constraint.

    Args:
        weights: Each tensor with its common values.
        writes: What ``find`` has returned.
        age: The number of latest steps of which the common values know nothing.
        has_other_write: Whether the script has written since the last step, unseen by ``find``.
    """
    has_other_write |= any(each.steps == 0 for each in writes.values())
    may_be_replaced = all(each.is_changed for each in writes.values())
    found = []
    for tensor, row in weights:
        own = storage_of(tensor)
        written = writes.get(id(tensor), Written())
        is_hidden = written.steps <= age or (written.is_routine and has_other_write)
        if is_hidden or own.numel() != row.numel():
            continue
        plain = row.view(own.shape)
        common = _constrained(plain, own) if written.is_routine else plain
        may_be_replaced &= common is plain
        if not own.sum().isfinite():  # a mask may hold -inf, which no message carries
            common = torch.where(own.isfinite(), common.to(own), own)
        found.append((tensor, common))
    return [] if may_be_replaced else found


def _constrained(common: Tensor, own: Tensor) -> Tensor:
    """Return the common values of a tensor with a routine write, within its constraint.

    A mask leaves zeros, and a clamp leaves several values at a bound. Without a sign of either,
    the result is ``common`` itself.
    """
    if not own.numel() or own.is_complex():
        return common
    lowest, highest = own.aminmax()
    values = common
    if lowest < 0 < highest and (own == 0).any():
        values = values.to(own).masked_fill(own == 0, 0)
    if (own == lowest).sum() > 1 and (common.to(own) < lowest).sum() >= _BEYOND_BOUND:
        values = values.to(own).clamp(min=lowest)
    if (own == highest).sum() > 1 and (common.to(own) > highest).sum() >= _BEYOND_BOUND:
        values = values.to(own).clamp(max=highest)
    return values
