"""Flat copies of gradients, which are averaged while the backward pass goes on."""

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from consensus_opt.backends.gradients.edits import version
from consensus_opt.transports import Pending

type Reduce = Callable[[Tensor, Sequence[Tensor]], list[Pending]]
"""Starts to average a bucket in place.

It gets the flat buffer, with complex values viewed as real ones, and a view for each gradient.
"""


class Bucket:
    """A flat copy of gradients that have the same dtype and device.

    The gradients have the shapes and strides of the tensors in ``like``. They stay untouched until
    :meth:`finish`.
    """

    @torch.inference_mode(False)
    def __init__(self, like: Sequence[Tensor]) -> None:
        dtype, device = _kind(like[0])
        sizes = [each.numel() for each in like]
        self._flat = torch.empty(sum(sizes), dtype=dtype, device=device)
        # With the strides that gradients have, one kernel copies them all.
        self._views = [
            part.as_strided(tensor.shape, torch.empty_like(tensor, device="meta").stride())
            for tensor, part in zip(like, torch.split(self._flat, sizes), strict=True)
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
    """A bucket that may start before it is certain that its parameters' gradients are final.

    Afterwards, :meth:`still_current` tells for which of them the copy was up to date.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__(parameters)
        self.parameters = parameters
        self.nbytes = sum(p.nbytes for p in parameters)
        self._read: list[tuple[Tensor | None, int]] = []  # each gradient, with its version then

    def start(self, gradients: Sequence[Tensor | None], reduce: Reduce) -> None:
        self._read = [(each, version(each)) for each in gradients]
        super().start(gradients, reduce)

    def still_current(self) -> Iterator[Tensor]:
        """Yield the parameters that, like their gradients, have not changed since ``start``."""
        kind = self._flat.dtype, self._flat.device
        for p, view, (gradient, read) in zip(self.parameters, self._views, self._read, strict=True):
            fits = _kind(p) == kind and p.shape == view.shape
            if fits and p.grad is gradient and version(gradient) == read:
                yield p

    @torch.no_grad()
    def assign(self, sparse_dims: Mapping[Tensor, int]) -> None:
        """Wait for the mean, and make it the gradient of each parameter in ``sparse_dims``.

        That mapping gives the number of sparse dimensions of the gradient, or 0 for a dense one.
        """
        dense = {p: p.grad for p in self.parameters if sparse_dims.get(p) == 0 and _has_dense(p)}
        self.finish([dense.get(p) for p in self.parameters])
        self._read = []
        for p, view in zip(self.parameters, self._views, strict=True):
            if p in sparse_dims and p not in dense:
                p.grad = view.to_sparse(sparse_dims[p]) if sparse_dims[p] else view.clone()


def fill[Key](
    tensors: Mapping[Key, Tensor], most_bytes: int, most_values: float = torch.inf
) -> Iterator[list[Key]]:
    """Divide tensors into buckets in their order, and yield the keys of each bucket.

    A bucket has one dtype and one device. A tensor above the limits gets a bucket of its own.
    """
    open_buckets: dict[object, tuple[list[Key], int]] = {}  # their keys, and their sizes
    for key, tensor in tensors.items():
        kind = dtype, _ = _kind(tensor)
        limit = min(most_bytes // dtype.itemsize, most_values)
        # Removing and reinserting it keeps the open buckets in the order of their last tensors.
        keys, size = open_buckets.pop(kind, ([], 0))
        if keys and size + tensor.numel() > limit:
            yield keys
            keys, size = [], 0
        keys.append(key)
        open_buckets[kind] = keys, size + tensor.numel()
    yield from (keys for keys, _ in open_buckets.values())


def _kind(parameter: Tensor) -> tuple[torch.dtype, torch.device]:
    """Return the dtype and the device of a parameter's gradient."""
    grad_dtype = parameter.grad_dtype if parameter.is_leaf else None
    return grad_dtype or parameter.dtype, parameter.device


def _has_dense(parameter: Tensor) -> bool:
    return parameter.grad is not None and not parameter.grad.is_sparse


def _copy(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    if pairs:
        targets, sources = zip(*pairs, strict=True)
        torch._foreach_copy_(list(targets), list(sources))
