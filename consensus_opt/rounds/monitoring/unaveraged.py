"""Finds parameters and buffers that learn, and that no round averages (contracts C10, C11)."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.parameters import Named
from consensus_opt.transports.tensors import has_mean, local

_HAVE_A_MEAN = ("running_mean", "running_var", "_u", "_v")
"""Endings of buffers that the mean model gets right: norm statistics, and spectral norm's."""


@torch.no_grad()
def norms(context: Context) -> Named:
    """Return the norm of each such tensor of the model, without waiting for a GPU."""
    own = {id(p) for model in context.inventory.models[:1] for p in model.parameters()}
    untrained = context.inventory.untrained().items()
    found = {name: p for name, p in untrained if p.requires_grad and id(p) in own and has_mean(p)}
    return {
        name: torch.linalg.vector_norm(local(t), dtype=torch.promote_types(t.dtype, torch.float32))
        for name, t in (found | other_buffers(context)).items()
    }


def other_buffers(context: Context) -> Named:
    """Return the model's saved float buffers, without statistics, observers and counters."""
    found = [
        buffer
        for model in context.inventory.models[:1]
        for module in model.modules()
        if not type(module).__module__.startswith("torch.ao.")
        for name, buffer in module.named_buffers(recurse=False)
        if name not in getattr(module, "_non_persistent_buffers_set", ())
        and not name.endswith(_HAVE_A_MEAN)
    ]
    batch = context.transport.batch
    found = [b for b in found if has_mean(b) and b.shape[len(batch) :].numel() > 1]
    return context.inventory.named(found) if found else {}


def check(context: Context, before: Named) -> Named:
    """Warn of such tensors whose norm has changed; return the norms for the next check."""
    now = norms(context)
    if not (names := [name for name in now if name in before]):
        return now
    device = now[names[0]].device
    new, old = (
        torch.stack([each[n].to(device, torch.float64) for n in names]) for each in (now, before)
    )
    changed = [
        n for n, differs in zip(names, (new - old).abs().gt(0).tolist(), strict=True) if differs
    ]
    buffers = other_buffers(context) if changed else {}
    warn_of_buffers(context, [name for name in changed if name in buffers])
    if parameters := [name for name in changed if name not in buffers]:
        context.diagnostics.warn_once(
            "unaveraged",
            f"{len(parameters)} parameters of the model train and are in no round, so that workers "
            f"drift apart in them: {', '.join(parameters[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a moving average write requires_grad_(False), and for a "
            "rank's own experts parameter.allreduce = False",
        )
    return now


def warn_of_buffers(context: Context, names: Sequence[str]) -> None:
    """Warn that these buffers learn on each worker by themselves."""
    if names and context.transport.size > 1:
        context.diagnostics.warn_once(
            "learning buffers",
            f"{len(names)} buffers of the model change in training: {', '.join(names[:5])}. DDP "
            "keeps buffers identical on all ranks; here each worker learns its own, and their mean "
            "may be a poor model, as with a codebook. Let the layer all-reduce its updates (often "
            "an option such as sync_codebook=True), or train it as a parameter. To evaluate with "
            "each worker's own buffers, write optimizer.eval(buffers='local')",
        )
