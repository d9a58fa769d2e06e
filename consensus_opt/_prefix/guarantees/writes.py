"""Finds the weights that a script has written itself, which the common model must not hide.

A write that recurs in every step, such as a clamp or a mask, is a part of the training. The common
model follows it closely, and only has to keep the zeros and the bounds exact. After any other write
a tensor keeps its own values, until the common model has caught up with it.

The checksums are those of ``rounds/probes.py``. They stay on the device until a script evaluates.
Streaming computes them in each step anyway, and then they are not computed twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt._prefix.guarantees.weights import storage_of
from consensus_opt.rounds.probes import Searched
from consensus_opt.rounds.streaming.writes import Writes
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
_FAR_SHARE, _FAR_FACTOR = 0.25, 2
"""A lag explains no gap above this share of the values and this multiple of other tensors' gaps."""
_NEVER = -1_000_000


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


class _History:
    """The writes so far to each searched view, in tensors on its device.

    Args:
        memory: For each view, the steps after which a series of writes has ended.
    """

    def __init__(self, memory: Tensor) -> None:
        self.memory = memory
        self._step = 0
        self._last_any = torch.full_like(memory, _NEVER)
        self._last_new = torch.full_like(memory, _NEVER)
        self._series = torch.zeros_like(memory)  # the writes in the latest one

    def _present_series(self) -> Tensor:
        return self._series * (self._last_any > self._step - self.memory)

    def add_step(self, is_changed: Tensor, has_new_version: np.ndarray[Any, Any] | None) -> None:
        """Remember the writes before a step. A clamp may change nothing but a version."""
        is_quiet = has_new_version is None and is_changed.is_cpu and not is_changed.any()
        if not is_quiet:
            series = self._present_series()
            self._last_new.masked_fill_(is_changed & (series < _ROUTINE), self._step)
            if has_new_version is not None:
                is_changed = is_changed | start_copy_to_device(has_new_version, is_changed.device)
            self._series = series + is_changed
            self._last_any.masked_fill_(is_changed, self._step + 1)
        self._step += 1

    def judge(self, is_changed: Tensor) -> list[list[int]]:
        """Return the fields of ``Written`` for each view, given the changes since the last step."""
        is_routine = self._present_series() >= _ROUTINE
        steps = (self._step - self._last_new).masked_fill(is_changed & ~is_routine, 0)
        return torch.stack([is_routine, is_changed, steps], dim=1).tolist()


class ScriptWrites:
    """Compares some weights with the values that the last step has left."""

    def __init__(self) -> None:
        self._given: Sequence[Tensor] = ()
        self._source: object = None  # the parameters of the method's own search
        self._shares_search = False
        self._tensors: list[Tensor] = []  # in the order of their checksums
        self._addresses: list[int] = []
        self._searched = Searched([])
        self._sums: Tensor | None = None
        self._versions: list[int] = []
        self._usual_writes: list[int] = []  # the most by which a step has raised each version
        self._history: _History | None = None
        self._uncounted: tuple[Tensor | None, np.ndarray[Any, Any] | None] | None = None

    def before_step(self) -> None:
        """Look for the writes since the last step."""
        if self._sums is None:
            return
        versions = [each._version for each in self._tensors]
        has_new_version = None
        if versions != self._versions:
            writes = np.subtract(versions, self._versions)
            self._usual_writes = np.maximum(self._usual_writes, writes).tolist()
            has_new_version = np.repeat(writes != 0, self._views())
        self._uncounted = None if self._shares_search else self._changed(), has_new_version
        self._sums = None

    def note(self, tensors: Sequence[Tensor], search: Writes) -> None:
        """Take the present values as those to compare with, after the method's own ``search``."""
        self._count(search.changed)
        if tensors is not self._given or search.source is not self._source:
            self._follow(tensors, search)
        self._versions = [each._version for each in self._tensors]
        self._sums = None
        if self._tensors:
            self._sums = search.sums if self._shares_search else self._checksums()
        if self._sums is not None and not self._has_history_of(self._sums):
            is_scalar = np.less_equal([each.numel() for each in self._tensors], _SCALAR)
            memory = np.repeat(np.where(is_scalar, _SCALARS_MEMORY, _MEMORY), self._views())
            self._history = _History(start_copy_to_device(memory, self._sums.device))

    def _count(self, of_search: Tensor | None) -> None:
        if self._uncounted is None or self._history is None:
            return
        is_changed, has_new_version = self._uncounted
        self._uncounted = None
        is_changed = of_search if is_changed is None else is_changed
        if is_changed is not None and self._has_history_of(is_changed):
            self._history.add_step(is_changed.bool(), has_new_version)

    def _has_history_of(self, views: Tensor) -> bool:
        memory = None if self._history is None else self._history.memory
        return memory is not None and (memory.shape, memory.device) == (views.shape, views.device)

    def _follow(self, tensors: Sequence[Tensor], search: Writes) -> None:
        self._given = tensors
        self._source = search.source
        searched = [] if search.source is None else list(search.source.named.values())
        self._shares_search = set(map(id, searched)) == set(map(id, tensors))
        ordered = searched if self._shares_search else list(tensors)
        if not all(each.is_cpu for each in ordered):
            ordered.sort(key=lambda each: each.itemsize == 2)  # as norms() orders them
        if list(map(id, ordered)) != list(map(id, self._tensors)):
            self._history = None
            self._usual_writes = [0] * len(ordered)
        self._tensors = ordered

    def _present_views(self) -> Searched:
        places = addresses(self._tensors)
        if places != self._addresses:
            self._addresses = places
            self._searched = Searched(self._tensors)
        return self._searched

    def _checksums(self) -> Tensor:
        return self._present_views().checksums()

    def _views(self) -> list[int]:
        """Return the number of each tensor's views: large matrices have a row and a column."""
        is_sampled = len(self._present_views().views) > len(self._tensors)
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

    def find(self) -> dict[int, Written]:
        """Return what has happened to each tensor, by its ``id``."""
        if self._sums is None or self._history is None or sum(self._views()) != len(self._sums):
            return dict.fromkeys(map(id, self._tensors), Written())
        of_views = iter(self._history.judge(self._changed()))
        found = {}
        known = zip(self._tensors, self._views(), self._versions, self._usual_writes, strict=True)
        for tensor, count, version, usual_writes in known:
            are_routine, are_changed, all_steps = zip(*islice(of_views, count), strict=True)
            written = Written(any(are_routine), any(are_changed), min(all_steps))
            has_further_write = written.is_changed and tensor._version > version + usual_writes
            found[id(tensor)] = Written() if has_further_write else written
        return found


def unwritten(
    weights: Iterable[tuple[Tensor, Tensor]],
    writes: dict[int, Written],
    age: int,
    has_other_write: bool,
) -> list[tuple[Tensor, Tensor]]:
    """Return the weights whose common values hide no write of the script, with those values.

    Behind a routine write another may hide, as when a script copies in its moving average. That is
    assumed if the tensor is far from its common values, if there is a new write beside it, or if
    all tensors have changed without a constraint.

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
    return [] if may_be_replaced else _near(found, writes)


def _near(
    weights: list[tuple[Tensor, Tensor]], writes: dict[int, Written]
) -> list[tuple[Tensor, Tensor]]:
    """Leave out the changed tensors that only a new write can have moved so far.

    That finds a write through ``.data``, which raises no version.
    """
    changed = {id(tensor) for tensor, _ in weights if writes[id(tensor)].is_changed}
    if not changed:
        return weights
    gaps = {}
    for tensor, common in weights:
        own = storage_of(tensor)
        gaps[id(tensor)] = _magnitudes(own - common.to(own))
    of_lag = np.max([gaps[key] for key in gaps.keys() - changed] or [np.zeros(2)], axis=0)

    def is_far(tensor: Tensor) -> bool:
        usual = np.maximum(_FAR_SHARE * _magnitudes(storage_of(tensor)), _FAR_FACTOR * of_lag)
        return id(tensor) in changed and bool((gaps[id(tensor)] > usual).any())

    return [(tensor, common) for tensor, common in weights if not is_far(tensor)]


def _magnitudes(values: Tensor) -> np.ndarray[Any, Any]:
    """Return the mean and the largest magnitude of the finite values."""
    if not values.numel():
        return np.zeros(2)
    sizes = values.abs().float().nan_to_num_(0.0, 0.0, 0.0)
    return torch.stack([sizes.mean(), sizes.max()]).cpu().numpy()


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
