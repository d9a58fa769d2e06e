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
    """Count the tensors that are not finite: 1 for an infinity, and ``_NAN`` for a NaN.

    ``searched`` are views of the tensors that are quick to test. If they are all finite, the result
    is 0, and the tensors themselves are not read.
    """
    if not searched or norms(searched).isfinite().all():
        return 0
    return sum(_NAN if t.isnan().any() else int(t.isinf().any()) for t in map(local, tensors))


@torch.no_grad()
def start_count(tensors: Sequence[Tensor], searched: Sequence[Tensor]) -> Callable[[], int]:
    """Start :func:`count` without waiting for a GPU.

    The returned function waits for the count and returns it. Any thread may call it.
    """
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

    It only warns where nothing is lost by going on: if all workers are affected alike, if they are
    simulated, or if the average weighs them by their loss.

    ``headers`` are indexed by worker. ``all_know`` says that every rank has seen them, and so
    raises by itself. Otherwise the other ranks are told through the transport.
    """
    transport = context.transport
    counts = {m: header.not_finite for m, header in headers.items()}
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
