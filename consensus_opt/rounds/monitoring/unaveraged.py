"""Finds what changes in training, and what no round averages (contracts C10, C11)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import Any

import torch

from consensus_opt._advice import advice
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.parameters import Named, is_statistic
from consensus_opt.transports.tensors import checksum, has_mean, local


@torch.no_grad()
def norms(context: Context) -> Named:
    """Return the norms with which :func:`check` compares, without a host sync."""
    own = {id(p) for model in context.inventory.models[:1] for p in model.parameters()}
    untrained = context.inventory.untrained().items()
    found = {name: p for name, p in untrained if p.requires_grad and id(p) in own and has_mean(p)}
    has_gradient = context.diagnostics.has_gradient
    for name in found.keys() - has_gradient.keys():
        has_gradient[name] = False
        register: Any = found[name].register_post_accumulate_grad_hook
        register(partial(_note_gradient, has_gradient, name))
    return {
        name: torch.linalg.vector_norm(local(t), dtype=torch.promote_types(t.dtype, torch.float32))
        for name, t in (found | other_buffers(context)).items()
    }


def _note_gradient(has_gradient: dict[str, bool], name: str, _: object) -> None:
    has_gradient[name] = True


def other_buffers(context: Context) -> Named:
    """Return the model's saved float buffers, without statistics, observers and counters."""
    found = [
        buffer
        for model in context.inventory.models[:1]
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in getattr(module, "_non_persistent_buffers_set", ())
        and not is_statistic(module, name)
    ]
    batch = context.transport.batch
    found = [b for b in found if has_mean(b) and b.shape[len(batch) :].numel() > 1]
    return context.inventory.named(found) if found else {}


def check(context: Context, before: Named) -> Named:
    """Look for unaveraged tensors that have changed; return the ``norms`` for the next check.

    Raises:
        RuntimeError: If they are parameters with gradients. Those without are moving averages.
    """
    now = norms(context)
    if not now:
        return now
    device = next(iter(now.values())).device
    buffers = other_buffers(context)
    old = now | {name: torch.zeros_like(now[name]) for name in buffers} | before  # a new mask
    changes = torch.stack([(now[name] - old[name].to(now[name])).to(device) for name in now])
    changed = list(compress(now, changes.abs().gt(0).tolist()))
    if learning := [name for name in changed if name in buffers]:
        # Masks that prune the same share have the same norm.
        values = [f"{now[n].item():.5g} {checksum(local(buffers[n]) == 0)}" for n in learning]
        context.diagnostics.note("learning buffers", learning_buffers(learning), values)
    trained = [name for name in changed if context.diagnostics.has_gradient.get(name)]
    if trained and context.transport.size > 1:
        raise RuntimeError(
            f"{len(trained)} parameters of the model train and are in no round, so that workers "
            f"would drift apart in them: {', '.join(trained[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a rank's own experts write parameter.allreduce = False, and "
            "for parameters that no optimizer trains requires_grad_(False)"
        )
    return now


def learning_buffers(names: Sequence[str]) -> str:
    """Return the warning that workers update these buffers independently."""
    how = advice(
        "train it as a parameter. To evaluate with each worker's own buffers, write "
        "optimizer.eval(buffers='local'). Before you make pruning masks, call "
        "optimizer.synchronize() on all ranks (Horovod: synchronize_models()), and prune again "
        "with importance_scores=layer.weight_orig",
        "leave --method out",
    )
    return (
        f"{len(names)} buffers of the model change in training: {', '.join(names[:5])}. DDP "
        "keeps buffers identical on all ranks; here each worker learns its own, and their mean "
        "may be a poor model, as with a codebook. Let the layer all-reduce its updates (often "
        f"an option such as sync_codebook=True), or {how}"
    )
