"""Flat copies of gradients, which are averaged while the backward pass goes on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeAlias, TypeVar

import torch
from torch import Tensor

from consensus_opt.backends.gradients.edits import version
from consensus_opt.transports import Pending

Key = TypeVar("Key")
Layout: TypeAlias = tuple[torch.dtype, torch.device, torch.Size]
Reduce: TypeAlias = Callable[[Tensor, Sequence[Tensor]], list[Pending]]
"""Starts to average a bucket in place. It gets the real values, and a view for each gradient."""


class Bucket:
    """A copy of gradients with one dtype and device, which have the strides of ``like``."""

    @torch.inference_mode(False)
    def __init__(self, like: Sequence[Tensor]) -> None:
        dtype, device, _ = _layout(like[0])
        sizes = [each.numel() for each in like]
        self._flat = torch.empty(sum(sizes), dtype=dtype, device=device)
        # With the strides that gradients have, one kernel copies them all.
        self._views = [
            part.as_strided(each.shape, torch.empty_like(each, device="meta").stride())
            for each, part in zip(like, torch.split(self._flat, sizes), strict=True)
        ]
        self._pending: list[Pending] = []

    @torch.no_grad()
    def start(self, gradients: Sequence[Tensor | None], reduce: Reduce) -> None:
        """Copy the gradients, and start to average the copy; missing ones count as zeros."""
        pairs = zip(self._views, gradients, strict=True)
        found = [(v, g.to_dense()) for v, g in pairs if g is not None and g.shape == v.shape]
        if len(found) < len(gradients):
            self._flat.zero_()
        _copy(found)
        reals = torch.view_as_real(self._flat).view(-1) if self._flat.is_complex() else self._flat
        self._pending = reduce(reals, self._views)

    @torch.no_grad()
    def finish(self, gradients: Sequence[Tensor | None] = ()) -> None:
        """Wait for the mean, and write it to those gradients that are given."""
        while self._pending:
            self._pending.pop(0).wait()
        _copy([(g, v) for g, v in zip(gradients, self._views, strict=False) if g is not None])


class PredictedBucket(Bucket):
    """The bucket of some parameters. It may start on a guess, and tells whether that has held."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__(parameters)
        self.parameters = parameters
        self.nbytes = sum(p.nbytes for p in parameters)
        self._layouts = list(map(_layout, parameters))
        self._read: list[tuple[Tensor | None, int]] = []

    def start(self, gradients: Sequence[Tensor | None], reduce: Reduce) -> None:
        self._read = [(each, version(each)) for each in gradients]
        super().start(gradients, reduce)

    def still_current(self) -> Iterator[Tensor]:
        """Yield the parameters that, like their gradients, have not changed since ``start``."""
        entries = zip(self.parameters, self._layouts, self._read, strict=True)
        for p, layout, (gradient, read) in entries:
            if p.grad is gradient and version(gradient) == read and _layout(p) == layout:
                yield p

    @torch.no_grad()
    def assign(self, sparse_dims: Mapping[Tensor, int]) -> None:
        """Wait for the mean; give it to these parameters, with so many sparse dimensions."""
        dense = {p: p.grad for p in self.parameters if sparse_dims.get(p) == 0 and _has_dense(p)}
        self.finish([dense.get(p) for p in self.parameters])
        self._read = []
        for p, view in zip(self.parameters, self._views, strict=True):
            if p in sparse_dims and p not in dense:
                p.grad = view.to_sparse(sparse_dims[p]) if sparse_dims[p] else view.clone()


def fill(
    tensors: Mapping[Key, Tensor], most_bytes: int, most_values: float = torch.inf
) -> Iterator[list[Key]]:
    """Yield the keys of each bucket, in their order; a tensor above the limits stays whole."""
    filling: dict[object, tuple[list[Key], int]] = {}
    for key, tensor in tensors.items():
        dtype, device, _ = _layout(tensor)
        held, values = filling.pop((dtype, device), ([], 0))
        if held and values + tensor.numel() > min(most_bytes // dtype.itemsize, most_values):
            yield held
            held, values = [], 0
        held.append(key)
        filling[dtype, device] = held, values + tensor.numel()
    yield from (held for held, _ in filling.values())


def _layout(parameter: Tensor) -> Layout:
    dtype = (parameter.is_leaf and getattr(parameter, "grad_dtype", None)) or parameter.dtype
    return dtype, parameter.device, parameter.shape


def _has_dense(parameter: Tensor) -> bool:
    return parameter.grad is not None and not parameter.grad.is_sparse


def _copy(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    if pairs:
        targets, sources = zip(*pairs, strict=True)
        torch._foreach_copy_(list(targets), list(sources))
