"""Notices tables whose rows seldom get a gradient, as those of a recommender's ids.

An adaptive optimizer gives such a row a whole step on one worker, and the workers' mean gets only a
part of that. A language model's tables are not of this kind: positions and frequent tokens come in
every step, and a table that is tied to the output has a gradient in all rows.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.transports.tensors import local, start_copy_to_host

_MIN_ROWS, _MAX_ROWS = 256, 1 << 20
"""A matrix with fewer than ``_MIN_ROWS`` rows is no table. Beyond ``_MAX_ROWS``, rows are sampled.
"""
_TOUCHED = 0.25
"""A step gives a gradient to at most this share of a rare table's rows."""
_NEW = 0.5
"""A rare table has more than this share of its squared gradient in rows that the last step missed.
"""
_OF_MODEL = 0.25
"""Rare tables matter if together they have this share of the trained values."""


class _Sample(NamedTuple):
    """The norms of the tables' rows in one step, on their way to the host."""

    norms: Callable[[], Tensor]
    rows: list[int]
    shares: list[float]  # of the trained values


class RareRows:
    """Compares the rows that two successive steps touch. It does not wait for a GPU."""

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}

    @torch.no_grad()
    def note_gradients(self, turn: int, parameters: Sequence[Tensor]) -> None:
        """Start to measure the gradients of the first (0) or second (1) step of a pair."""
        gradients = [local(p.grad) for p in parameters if p.grad is not None]
        tables = [grad for grad in gradients if grad.dim() == 2 and len(grad) >= _MIN_ROWS]
        if any(grad.numel() for grad in tables):
            values = sum(grad.numel() for grad in gradients)
            norms = [_row_norms(grad).to(tables[0].device, torch.float32) for grad in tables]
            shares = [grad.numel() / values for grad in tables]
            copy = start_copy_to_host(torch.cat(norms))
            self._samples[turn] = _Sample(copy, [len(each) for each in norms], shares)

    def are_found(self) -> bool:
        """Tell whether the two measured steps show rare tables, and forget these steps.

        Call it in a later step, when the measurements have reached the host.
        """
        first, second = self._samples.pop(0, None), self._samples.pop(1, None)
        if first is None or second is None or first.rows != second.rows:
            return False
        before, now = (torch.split(sample.norms(), sample.rows) for sample in (first, second))
        tables = zip(before, now, second.shares, strict=True)
        return sum(share for *norms, share in tables if _is_rare(*norms)) >= _OF_MODEL


def _row_norms(gradient: Tensor) -> Tensor:
    stride = -(-len(gradient) // _MAX_ROWS)
    norms: Tensor
    if not gradient.is_sparse:
        norms = torch.linalg.vector_norm(gradient[::stride], dim=1)
        return norms
    rows = gradient._indices()[0]
    entries = gradient._values().reshape(len(rows), gradient.shape[1] ** gradient.dense_dim())
    norms = torch.linalg.vector_norm(entries, dim=1)
    return norms.new_zeros(len(gradient)).index_add_(0, rows, norms)[::stride]


def _is_rare(before: Tensor, now: Tensor) -> bool:
    """Tell from the norms of its rows in two steps whether a table's rows are rare."""
    if not before.any() or now.count_nonzero() > _TOUCHED * len(now):
        return False
    squares = now.double().square()
    return bool(squares[before == 0].sum() > _NEW * squares.sum())
