"""Buffers of the model's size: a method's state for each parameter, and scratch space."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.keys import Values


class Flat(NamedTuple):
    """One contiguous buffer for each device and dtype, and the views into these buffers."""

    buffers: list[Tensor]
    views: list[Tensor]


class BufferStore:
    """Buffers with the layout of the parameters, by name; rounds change them in place."""

    def __init__(self, loaded: dict[str, Values] | None = None) -> None:
        self._found: dict[str, Buckets] = {}
        self._loaded = dict(loaded or {})
        self._flat: dict[object, Tensor] = {}

    def get(self, name: str, start: Buckets) -> Buckets:
        """Return the buffers of this name; new ones begin with the values of ``start``."""
        found = self._found.get(name)
        if found is None or found.owners is not start.owners:
            known = self.values().get(name, {})
            made = []
            for owner, row in zip(start.owners, start.rows, strict=True):
                own = known.get(id(owner))
                made.append(torch.empty_like(row).copy_(row) if own is None else own.to(row))
            self._loaded.pop(name, None)
            found = self._found[name] = start.like(made)
        return found

    def copy_of(self, name: str, values: Buckets) -> Buckets:
        """Copy ``values`` into the buffers of this name, and return the buffers."""
        copy = self.get(name, values)
        copy.copy_(values)
        return copy

    def flat(
        self,
        name: str,
        groups: Sequence[Sequence[Tensor]],
        cast: torch.dtype | None = None,
        multiple: int = 1,
    ) -> Flat:
        """Return scratch space that all calls with this name share.

        Each of the ``groups`` gets one view, as large as its tensors together, with their batch
        shape. It has their dtype, or ``cast``. Buffers are padded to a ``multiple`` of elements.
        """
        sizes: dict[tuple[torch.device, torch.dtype], list[int]] = {}
        for group in groups:
            kind = group[0].device, group[0].dtype
            sizes.setdefault(kind, []).append(sum(map(Tensor.numel, group)))
        buffers, splits = [], {}
        for (device, dtype), lengths in sizes.items():
            key = name, device, dtype
            length = -(-sum(lengths) // multiple) * multiple
            if key not in self._flat or len(self._flat[key]) < length:
                self._flat[key] = torch.zeros(length, dtype=cast or dtype, device=device)
            buffers.append(self._flat[key][:length])
            splits[device, dtype] = iter(torch.split(self._flat[key][: sum(lengths)], lengths))
        firsts = (group[0] for group in groups)
        views = [next(splits[t.device, t.dtype]).view(*t.shape[:-1], -1) for t in firsts]
        return Flat(buffers, views)

    def values(self) -> dict[str, Values]:
        """Return all buffers by their name, and then by the ``id`` of their parameter."""
        return self._loaded | {
            name: dict(zip(map(id, found.owners), found.tensors, strict=True))
            for name, found in self._found.items()
        }
