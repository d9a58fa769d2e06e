"""A worker that holds NaN or infinity is named before it spoils the others (contract C12)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from consensus_opt.errors import NotFiniteError, RankMismatchError
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.handshake import Header
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import local

_NAN = 1 << 20


@torch.no_grad()
def count(tensors: Sequence[Tensor], probes: Sequence[Tensor]) -> int:
    """Return the number of tensors with an infinity; one with a NaN counts ``_NAN`` times.

    Where the ``probes``, views of the tensors, are finite, it is 0 after one wait for the device.
    """
    if not probes:
        return 0
    norms, device = torch._foreach_norm(list(probes)), probes[0].device
    if torch.stack([n if n.device == device else n.to(device) for n in norms]).isfinite().all():
        return 0
    return sum(_NAN if t.isnan().any() else int(t.isinf().any()) for t in map(local, tensors))


def name_workers(
    context: Context, headers: Mapping[int, Header], x: Buckets, all_know: bool
) -> None:
    """Raise ``NotFiniteError`` if some workers have more values that are not finite than others.

    It only warns where nothing is lost by going on: all workers are hit, they are simulated, or
    the average weighs them by their loss. Unless ``all_know`` the headers, the others are told.
    """
    counts = {rank: header.not_finite for rank, header in headers.items()}
    transport, least = context.transport, min(counts.values())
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
        context.diagnostics.warn_once("finite", text)
        return
    if not all_know:
        text += ", after optimizer.connect() with a new transport, such as TorchTransport()"
        with suppress(RankMismatchError):
            transport.give_up(text)
    raise NotFiniteError(f"{text}. No other worker has received these values", tuple(ranks))
