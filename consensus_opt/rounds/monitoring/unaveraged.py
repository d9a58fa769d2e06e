"""Finds parameters and buffers that learn, and that no round averages (contracts C10, C11)."""

from __future__ import annotations

import torch
from torch import nn

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.handshake import fingerprint
from consensus_opt.rounds.parameters import Named
from consensus_opt.transports.tensors import has_mean, local


@torch.no_grad()
def norms(context: Context) -> Named:
    """Return the norm of each tensor that may learn outside of rounds, without a host sync."""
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
        and not _is_handled(module, name)
    ]
    batch = context.transport.batch
    found = [b for b in found if has_mean(b) and b.shape[len(batch) :].numel() > 1]
    return context.inventory.named(found) if found else {}


def _is_handled(module: nn.Module, name: str) -> bool:
    """Tell whether the mean model gets a buffer right: norm statistics, spectral norm's vectors."""
    is_spectral = name in ("_u", "_v") or hasattr(module, f"{name[:-2]}_orig")
    return is_spectral or name.endswith(("running_mean", "running_var"))


def check(context: Context, before: Named) -> Named:
    """Warn of unaveraged tensors whose norm has changed; return the norms for the next check."""
    now = norms(context)
    if not (names := [name for name in now if name in before]):
        return now
    device = now[names[0]].device
    new, old = (
        torch.stack([each[n].to(device, torch.float64) for n in names]) for each in (now, before)
    )
    differ = (new - old).abs().gt(0).tolist()
    changed = [name for name, differs in zip(names, differ, strict=True) if differs]
    buffers = other_buffers(context) if changed else {}
    if learning := [name for name in changed if name in buffers]:  # the next header compares them
        rounded = " ".join(f"{now[name].item():.5g}" for name in learning)
        context.diagnostics.learning_buffers = learning, fingerprint(rounded)
    if parameters := [name for name in changed if name not in buffers]:
        context.diagnostics.warn_once(
            "unaveraged",
            f"{len(parameters)} parameters of the model train and are in no round, so that workers "
            f"drift apart in them: {', '.join(parameters[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a moving average write requires_grad_(False), and for a "
            "rank's own experts parameter.allreduce = False",
        )
    return now
