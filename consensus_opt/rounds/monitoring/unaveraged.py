"""Finds what changes in training, and what no round averages (contracts C10, C11)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

import torch
from torch.optim import Optimizer

from consensus_opt.patching import instances
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.parameters import Named
from consensus_opt.transports.tensors import has_mean, local


@torch.no_grad()
def norms(context: Context) -> Named:
    """Return the norms with which :func:`check` compares, without a host sync."""
    own = {id(p) for model in context.inventory.models[:1] for p in model.parameters()}
    untrained = context.inventory.untrained().items()
    found = {name: p for name, p in untrained if p.requires_grad and id(p) in own and has_mean(p)}
    return {
        name: torch.linalg.vector_norm(local(t), dtype=torch.promote_types(t.dtype, torch.float32))
        for name, t in found.items()
    }


def check(context: Context, before: Named) -> Named:
    """Look for unaveraged parameters that have changed; return the ``norms`` for the next check.

    Raises:
        RuntimeError: If an optimizer without a wrapper holds them, or the script trains them.
    """
    now = norms(context)
    if not now:
        return now
    device = next(iter(now.values())).device
    old = now | before
    changes = torch.stack([(now[name] - old[name].to(now[name])).to(device) for name in now])
    changed = list(compress(now, changes.abs().gt(0).tolist()))
    examined = context.diagnostics.examined
    parameters = set(changed) if context.transport.size > 1 else set()
    if again := sorted(parameters & examined):
        _check_updates_by_hand(context, again)
    if new := parameters - examined:
        examined |= new
        _check_parameters(context, sorted(new))
    return now


def _check_parameters(context: Context, names: Sequence[str]) -> None:
    """Find out why these parameters change; a load or a moving average is harmless."""
    parameters = context.inventory.untrained()
    groups = (
        group for each in instances(Optimizer) for group in vars(each).get("param_groups", ())
    )
    held = {id(p) for group in groups for p in group["params"]}
    if trained := [name for name in names if id(parameters[name]) in held]:
        raise RuntimeError(
            f"{len(trained)} parameters of the model train and are in no round, so that workers "
            f"would drift apart in them: {', '.join(trained[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a rank's own experts write parameter.allreduce = False"
        )


def _check_updates_by_hand(context: Context, names: Sequence[str]) -> None:
    """Raise if parameters that keep changing get gradients, which a moving average does not."""
    parameters = context.inventory.untrained()
    if trained := [name for name in names if parameters[name].grad is not None]:
        raise RuntimeError(
            f"parameters that no optimizer holds get gradients and keep changing, so that workers "
            f"would drift apart in them: {', '.join(trained[:5])}. Give them to the wrapped "
            "optimizer, if need be with lr=0; if you do not train them, write requires_grad_(False)"
        )
