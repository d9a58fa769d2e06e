"""What a method remembers of each parameter from round to round."""

from __future__ import annotations

from typing import Any, TypeAlias

import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets

Values: TypeAlias = dict[int, Any]
"""What belongs to parameters, by their ``id``."""


class Kept:
    """Values that are cut like the parameters, by name; rounds change them in place."""

    def __init__(self, loaded: dict[str, Values] | None = None) -> None:
        self._found: dict[str, Buckets] = {}
        self._loaded = dict(loaded or {})
        self._rooms: dict[object, Tensor] = {}

    def get(self, name: str, start: Buckets) -> Buckets:
        """Return the values of this name; those of ``start`` for parameters that have none yet."""
        found = self._found.get(name)
        if found is None or found.owners is not start.owners:
            known, made = self.values().get(name, {}), []
            for owner, row in zip(start.owners, start.rows, strict=True):
                own = known.get(id(owner))
                made.append(torch.empty_like(row).copy_(row) if own is None else own.to(row))
            self._loaded.pop(name, None)
            found = self._found[name] = start.like(made)
        return found

    def copy_of(self, name: str, values: Buckets) -> Buckets:
        """Overwrite the values of this name, and return them."""
        copy = self.get(name, values)
        copy.copy_(values)
        return copy

    def room(self, name: str, x: Buckets, cast: torch.dtype | None = None) -> list[Tensor]:
        """Return an empty tensor for each bucket, in memory that all calls with this name share."""
        sizes: dict[tuple[torch.device, torch.dtype], list[int]] = {}
        for views in x.views:
            sizes.setdefault((views[0].device, views[0].dtype), []).append(
                sum(map(Tensor.numel, views))
            )
        pieces = {}
        for (device, dtype), each in sizes.items():
            if len(self._rooms.get(key := (name, device, dtype), ())) < sum(each):
                self._rooms[key] = torch.empty(sum(each), dtype=cast or dtype, device=device)
            pieces[device, dtype] = iter(torch.split(self._rooms[key][: sum(each)], each))
        return [next(pieces[v.device, v.dtype]).view(*x.batch, -1) for v, *_ in x.views]

    def values(self) -> dict[str, Values]:
        """Return the values by name and parameter."""
        return self._loaded | {
            name: dict(zip(map(id, found.owners), found.tensors, strict=True))
            for name, found in self._found.items()
        }
