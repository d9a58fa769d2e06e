"""Finds parameters of the model that train, and that no round averages (contract C10)."""

from __future__ import annotations

import torch

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.parameters import Named
from consensus_opt.transports.tensors import has_mean, local


@torch.no_grad()
def norms(context: Context) -> Named:
    """Return the norm of each trainable parameter that is in no ConsensusOptimizer; no wait."""
    own = {id(p) for model in context.inventory.models[:1] for p in model.parameters()}
    return {
        name: torch.linalg.vector_norm(local(p), dtype=torch.promote_types(p.dtype, torch.float32))
        for name, p in context.inventory.untrained().items()
        if p.requires_grad and id(p) in own and has_mean(p)
    }


def check(context: Context, before: Named) -> Named:
    """Warn of such parameters whose norm has changed; return the norms for the next check."""
    now = norms(context)
    if names := [n for n in now if n in before and now[n] != before[n].to(now[n].device)]:
        context.diagnostics.warn_once(
            "strays",
            f"{len(names)} parameters of the model train and are in no round, so that workers "
            f"drift apart in them: {', '.join(names[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a moving average write requires_grad_(False), and for a "
            "rank's own experts parameter.allreduce = False",
        )
    return now
