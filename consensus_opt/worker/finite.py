"""Names a worker with NaN or infinity before it corrupts the others (contract C12)."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from consensus_opt.advice import advice
from consensus_opt.errors import NotFiniteError, RankMismatchError
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import local, norms, start_copy_to_host
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import Header

_NAN = 1 << 20


@torch.no_grad()
def count(tensors: Sequence[Tensor], searched: Sequence[Tensor]) -> int:
    """Return the number of tensors with an infinity; one with a NaN counts ``_NAN`` times.

    The tensors are only counted if the views in ``searched`` are not all finite.
    """
    if not searched or norms(searched).isfinite().all():
        return 0
    return sum(_NAN if t.isnan().any() else int(t.isinf().any()) for t in map(local, tensors))


@torch.no_grad()
def start_count(tensors: Sequence[Tensor], searched: Sequence[Tensor]) -> Callable[[], int]:
    """Start :func:`count` without waiting for a GPU; return what waits for it, in any thread."""
    on_gpu = [view for view in searched if view.is_cuda and view.numel()]
    if not on_gpu:
        counted = count(tensors, searched)
        return lambda: counted
    others = [tensor for tensor in tensors if not tensor.is_cuda]
    on_host = count(others, [view for view in searched if not view.is_cuda])
    largest = start_copy_to_host(norms(on_gpu, math.inf))

    def result() -> int:
        found = largest()
        return on_host + int((found.isnan() * _NAN + found.isinf()).sum())

    return result


def check(context: Context, headers: Mapping[int, Header], x: Buckets, all_know: bool) -> None:
    """Raise ``NotFiniteError`` if some workers have more values that are not finite than others.

    It only warns where nothing is lost by going on: all workers are hit, they are simulated, or
    the average weighs them by their loss. Unless ``all_know`` the headers, the others are told.
    """
    transport = context.transport
    counts = {m: each.not_finite for m, each in headers.items()}
    if not any(counts.values()):
        return
    if transport.batch:
        rows = {m: [tensor[m] for tensor in x.tensors] for m in counts}
        counts = {m: count(own, own) for m, own in rows.items()}
    least = min(counts.values())
    ranks = sorted(rank for rank, number in counts.items() if number > least)
    if not ranks and least < _NAN:  # the model has infinities on purpose, as in a mask
        return
    text = (
        f"workers {ranks or sorted(counts)} have NaN or infinity in their parameters at step "
        f"{headers[transport.rank].clock:.0f}; look at their batches and devices, lower the "
        "learning rate or clip gradients, and load the last checkpoint on all ranks"
    )
    if not ranks or transport.batch or context.method.weighs_by == "loss":
        context.warn_once("finite", text)
        return
    if not all_know:
        text += advice(", after optimizer.connect() with a new transport, such as TorchTransport()")
        with suppress(RankMismatchError):
            transport.give_up(text)
    raise NotFiniteError(f"{text}. No other worker has applied these values", tuple(ranks))
