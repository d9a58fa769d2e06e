"""Tensors are split into a few communication buckets (contract C6).

Tensors stay where they are. One of 4 MB or more is sent from its own memory, in chunks; smaller
ones are copied into a bucket, and back when it has arrived. The buckets follow from the ordered
shapes and dtypes alone, so that they are identical on all ranks.
"""

import math
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, count, pairwise

import torch
from torch import Tensor

from consensus_opt.transports.tensors import addresses, in_memory_order, overwrite

SMALL_BYTES = 4 << 20
"""Below this size, a copy costs less than a message of its own."""
GATHERED_BYTES = 8 << 20
"""Size of a bucket of small tensors."""


class Buckets:
    """An ordered list of tensors, split into messages.

    Args:
        tensors: Any shapes, strides, devices and dtypes. For stacked workers each has the shape
            ``batch + shape``.
        batch: Leading shape, ``()`` or ``(n,)``.
        bucket_bytes: Largest size of a message of one worker.
        uncounted: Indices of replicated tensors, which another shard counts in norms.

    Attributes:
        owners: The parameters that the values belong to; ``tensors`` unless made by :meth:`like`.
        rows: The same memory as vectors of reals, shape ``batch + (k,)``, in memory
            order. A tensor that is not dense has a copy; see :meth:`load`.
        device: The first GPU among the tensors, or else the CPU.
        cuts: What is in each bucket: indices of tensors, each with a start and an end.
        views: For each bucket those slices of ``rows``.
    """

    def __init__(
        self,
        tensors: Iterable[Tensor],
        batch: tuple[int, ...] = (),
        bucket_bytes: int = 32 << 20,
        uncounted: Container[int] = (),
    ) -> None:
        self.owners = self.tensors = list(tensors)
        self.batch = batch
        self._bucket_bytes = bucket_bytes
        self.uncounted = uncounted
        found = [in_memory_order(tensor, batch) for tensor in self.tensors]
        rows = [tensor.reshape(*batch, -1) for tensor in found]
        self.rows = [r if r.shape[-1] < 2 or r.stride(-1) == 1 else r.contiguous() for r in rows]
        self.device = next((r.device for r in self.rows if not r.is_cpu), torch.device("cpu"))
        self.nbytes = sum(row.nbytes for row in self.rows)
        self.numel = sum(map(Tensor.numel, self.rows))
        self._pointers = [tensor.data_ptr() for tensor in found]
        pairs = zip(found, self.rows, strict=True)
        self._copies = [(t, row) for t, row in pairs if row.data_ptr() != t.data_ptr()]
        self.cuts = list(self._cut())
        self._parts: list[Buckets] = []
        self.views = [[self.rows[i][..., a:b] for i, a, b in cut] for cut in self.cuts]

    def __len__(self) -> int:
        return len(self.views)

    def copy_(self, other: Buckets) -> None:
        """Copy the values of other buckets with the same layout."""
        if self.rows:
            torch._foreach_copy_(self.rows, other.rows)

    def has_moved(self) -> bool:
        return addresses(self.tensors) != self._pointers

    def has_layout_of(self, other: Buckets) -> bool:
        """Tell whether both make the same messages of the same tensors, wherever these lie."""
        return other is self or self._layout() == other._layout()

    def _layout(self) -> object:
        kinds = [(row.dtype, row.device) for row in self.rows]
        return list(map(id, self.tensors)), kinds, self.cuts

    def like(self, tensors: Iterable[Tensor]) -> Buckets:
        """Return buckets with the same layout and owners, for tensors of the shapes of ``rows``."""
        made = Buckets(tensors, self.batch, self._bucket_bytes, self.uncounted)
        made.owners = self.owners
        return made

    def parts(self, number: int) -> list[Buckets]:
        """Return views of ``number`` consecutive parts of equal size."""
        if number == 1:
            return [self]
        if len(self._parts) != number:
            *starts, total = accumulate((row.shape[-1] for row in self.rows), initial=0)
            self._parts = []
            for a, b in pairwise(total * k // number for k in range(number + 1)):
                rows = zip(self.rows, starts, strict=True)
                views = [row[..., max(0, a - at) : max(0, b - at)] for row, at in rows]
                filled = filter(Tensor.numel, views)
                self._parts.append(Buckets(filled, self.batch, self._bucket_bytes))
        return self._parts

    def sample(self) -> dict[tuple[torch.device, torch.dtype], Tensor]:
        """Return a strided sample for each device and dtype, scaled to preserve the norm.

        Up to 2^18 values all are taken, beyond that every k-th. k is coprime with the sizes of most
        tensors, so that all rows and columns are sampled.
        """
        kinds: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for i, row in enumerate(self.rows):
            if i not in self.uncounted and row.shape[-1]:
                kinds.setdefault((row.device, row.dtype), []).append(row)
        every = sum(row.shape[-1] for rows in kinds.values() for row in rows) >> 18
        return {kind: _sample(rows, every) for kind, rows in kinds.items()}

    def load(self) -> None:
        """Copy the tensors that are not dense into their rows."""
        for tensor, row in self._copies:
            row.view(tensor.shape).copy_(tensor)

    def store(self) -> None:
        """Copy those rows back."""
        for tensor, row in self._copies:
            overwrite(tensor, row.view(tensor.shape))

    def read(self, number: int) -> Tensor:
        """Return a bucket's values, shape ``batch + (k,)``: a view if it holds only one tensor."""
        views = self.views[number]
        return views[0] if len(views) == 1 else torch.cat(views, dim=-1)

    def write(self, number: int, values: Tensor) -> None:
        """Copy the values of a bucket back to its tensors, unless they are a view of one."""
        views = self.views[number]
        if len(views) > 1 or views[0].data_ptr() != values.data_ptr():
            parts = torch.split(values, [view.shape[-1] for view in views], dim=-1)
            torch._foreach_copy_(views, parts)

    def _cut(self) -> Iterator[list[tuple[int, int, int]]]:
        """Yield the buckets: tensors of ``SMALL_BYTES`` or more first, by themselves."""
        small: dict[tuple[torch.device, torch.dtype], list[tuple[int, int, int]]] = {}
        for i, row in enumerate(self.rows):
            width = row.shape[-1]
            most = max(1, self._bucket_bytes // row.itemsize)
            if width >= min(most, SMALL_BYTES // row.itemsize):
                yield from ([(i, a, min(a + most, width))] for a in range(0, width, most))
            elif width:
                bucket = small.setdefault((row.device, row.dtype), [])
                capacity = min(most, GATHERED_BYTES // row.itemsize)
                if sum(end for _, _, end in bucket) + width > capacity:
                    yield bucket
                    bucket = small[row.device, row.dtype] = []
                bucket.append((i, 0, width))
        yield from small.values()


def _sample(rows: Sequence[Tensor], every: int) -> Tensor:
    steps, roots = _sample_strides(tuple(row.shape[-1] for row in rows), every, rows[0].device)
    parts = [row[..., ::step] for row, step in zip(rows, steps, strict=True)]
    return torch.cat(parts, dim=-1) * roots


@lru_cache(maxsize=16)  # copying them to a GPU causes a host sync
def _sample_strides(
    widths: tuple[int, ...], every: int, device: torch.device
) -> tuple[list[int], Tensor]:
    """Return the stride k of each row, and the scale of each sampled value: about ``sqrt(k)``."""
    steps = [
        next(k for k in count(min(every, width >> 6)) if math.gcd(k, 210 * width) == 1)
        for width in widths
    ]
    each = [-(-width // step) for width, step in zip(widths, steps, strict=True)]
    roots = [math.sqrt(width / number) for width, number in zip(widths, each, strict=True)]
    found = torch.tensor(roots, dtype=torch.float32, device="cpu")
    return steps, found.repeat_interleave(torch.tensor(each, device="cpu")).to(device)
