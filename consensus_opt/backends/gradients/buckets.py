"""Flat copies of gradients, which are all-reduced while the backward pass goes on."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor

from consensus_opt.backends.gradients.edits import version
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient, bucket_values
from consensus_opt.transports import Pending, Transport

Layout = tuple[torch.dtype, torch.device, torch.Size]


class Bucket:
    """The gradients of parameters with one dtype and device; missing ones count as zeros.

    The gradients stay untouched until ``finish``, so a bucket may be started on a guess.
    """

    @torch.inference_mode(False)
    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters
        self.nbytes = sum(p.nbytes for p in parameters)
        self._layouts = list(map(_layout, parameters))
        dtype, device, _ = self._layouts[0]
        sizes = [p.numel() for p in parameters]
        self._flat = torch.zeros(sum(sizes), dtype=dtype, device=device)
        # With the strides that gradients have, one kernel copies them all.
        self._views = [
            part.as_strided(p.shape, torch.empty_like(p, device="meta").stride())
            for p, part in zip(parameters, torch.split(self._flat, sizes), strict=True)
        ]
        self._read: list[tuple[Tensor | None, int]] = []
        self._pending: list[Pending] = []

    @torch.no_grad()
    def start(self, transport: Transport) -> None:
        """Copy the gradients, and start their all-reduce."""
        reals = self._copy_gradients()
        parts = torch.split(reals, max(1, transport.bucket_bytes // reals.itemsize))
        self._pending = [transport.start_mean(part, part) for part in parts]

    @torch.no_grad()
    def start_quantized(self, exchange: Exchange, names: Mapping[Tensor, str]) -> None:
        """Copy the gradients, and start their quantized exchange."""
        pairs = zip(self.parameters, self._views, strict=True)
        gradients = [Gradient.of(names[p], view) for p, view in pairs]
        self._pending = [exchange.start(self._copy_gradients(), gradients)]

    def _copy_gradients(self) -> Tensor:
        gradients = [p.grad for p in self.parameters]
        self._read = [(each, version(each)) for each in gradients]
        pairs = zip(self._views, gradients, strict=True)
        found = [(v, g.to_dense()) for v, g in pairs if g is not None and g.shape == v.shape]
        if len(found) < len(gradients):
            self._flat.zero_()
        _copy(found)
        return torch.view_as_real(self._flat).view(-1) if self._flat.is_complex() else self._flat

    def still_current(self) -> Iterator[Tensor]:
        """Yield the parameters that, like their gradients, have not changed since ``start``."""
        entries = zip(self.parameters, self._layouts, self._read, strict=True)
        for p, layout, (gradient, read) in entries:
            if p.grad is gradient and version(gradient) == read and _layout(p) == layout:
                yield p

    @torch.no_grad()
    def finish(self, sparse_dims: Mapping[Tensor, int]) -> None:
        """Wait for the mean; give it to these parameters, with so many sparse dimensions."""
        while self._pending:
            self._pending.pop(0).wait()
        self._read = []
        dense = []
        for p, view in zip(self.parameters, self._views, strict=True):
            if p not in sparse_dims:
                continue
            if sparse_dims[p]:
                p.grad = view.to_sparse(sparse_dims[p])
            elif p.grad is None or p.grad.is_sparse:
                p.grad = view.clone()
            else:
                dense.append((p.grad, view))
        _copy(dense)


def fill(parameters: Sequence[Tensor], transport: Transport, is_hidden: bool) -> Iterator[Bucket]:
    """Divide parameters into buckets; both are in the order in which their gradients arrive.

    Buckets are smaller if the backward pass is to hide their quantized exchange.
    """
    total = sum(p.numel() for p in parameters)
    most = bucket_values(total) if is_hidden else total
    filling: dict[object, tuple[list[Tensor], int]] = {}
    for p in parameters:
        dtype, device, _ = _layout(p)
        held, size = filling.pop((dtype, device), ([], 0))
        if held and size + p.nbytes > min(transport.bucket_bytes, most * dtype.itemsize):
            yield Bucket(held)
            held, size = [], 0
        held.append(p)
        filling[dtype, device] = held, size + p.nbytes
    yield from (Bucket(held) for held, _ in filling.values())


def _layout(parameter: Tensor) -> Layout:
    dtype = getattr(parameter, "grad_dtype", None) or parameter.dtype
    return dtype, parameter.device, parameter.shape


def _copy(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    if pairs:
        targets, sources = zip(*pairs, strict=True)
        torch._foreach_copy_(list(targets), list(sources))
