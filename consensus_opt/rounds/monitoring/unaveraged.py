"""Finds tensors that change in training although no round averages them (contracts C10, C11)."""

from collections.abc import Sequence
from itertools import compress

import torch
from torch import Tensor
from torch.optim import Optimizer

from consensus_opt.advice import advice
from consensus_opt.compression.checksums import checksum
from consensus_opt.patching import instances
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.monitoring.risks import Risk, ends
from consensus_opt.transports.tensors import has_mean, local
from consensus_opt.worker.parameters import Named, is_statistic


@torch.no_grad()
def norms(context: RoundContext) -> Named:
    """Return the norms with which :func:`check` compares, without a host sync."""
    own = {id(p) for model in context.inventory.models[:1] for p in model.parameters()}
    untrained = context.inventory.untrained().items()
    found = {name: p for name, p in untrained if p.requires_grad and id(p) in own and has_mean(p)}
    return {
        name: torch.linalg.vector_norm(local(t), dtype=torch.promote_types(t.dtype, torch.float32))
        for name, t in (found | other_buffers(context)).items()
    }


def other_buffers(context: RoundContext) -> Named:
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


def check(context: RoundContext, before: Named) -> Named:
    """Look for unaveraged tensors that have changed; return the ``norms`` for the next check.

    Raises:
        RuntimeError: If an optimizer without a wrapper holds them, or the script trains them.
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
        falls_back = ends(Risk.BUFFERS, context.method)
        consequence = Risk.BUFFERS if falls_back else learning_buffers(learning)
        context.diagnostics.note("learning buffers", consequence, values)
    examined = context.diagnostics.examined
    parameters = set(changed) - buffers.keys() if context.transport.size > 1 else set()
    if again := sorted(parameters & examined):
        _check_updates_by_hand(context, again)
    if new := parameters - examined:
        examined |= new
        _check_parameters(context, sorted(new))
    return now


def _check_parameters(context: RoundContext, names: Sequence[str]) -> None:
    """Find out why these parameters change; a load or a moving average is harmless."""
    parameters = context.inventory.untrained()
    groups = (*vars(optimizer).get("param_groups", ()) for optimizer in instances(Optimizer))
    held = {id(p) for group in groups for p in group["params"]}
    if trained := [name for name in names if id(parameters[name]) in held]:
        raise RuntimeError(
            f"{len(trained)} parameters of the model train and are in no round, so that workers "
            f"would drift apart in them: {', '.join(trained[:5])}. Wrap each optimizer in a "
            "ConsensusOptimizer; for a rank's own experts write parameter.allreduce = False"
        )


def _check_updates_by_hand(context: RoundContext, names: Sequence[str]) -> None:
    """Raise if parameters that keep changing get gradients, which a moving average does not."""
    parameters = context.inventory.untrained()
    if trained := [name for name in names if parameters[name].grad is not None]:
        raise RuntimeError(
            f"parameters that no optimizer holds get gradients and keep changing, so that workers "
            f"would drift apart in them: {', '.join(trained[:5])}. Give them to the wrapped "
            "optimizer, if need be with lr=0; if you do not train them, write requires_grad_(False)"
        )


def warn_of_learning(context: RoundContext, differing: Sequence[Tensor]) -> None:
    """Warn if workers differ in buffers that are no statistics, and may have no useful mean.

    Identical workers learn nearly the same buffers. So there is no warning if the job falls back on
    identical workers for this risk, as streaming does unless its workers are stacked.
    """
    falls_back = ends(Risk.BUFFERS, context.method) and not context.transport.batch
    if differing and context.has_peers and not falls_back:
        known = set(map(id, differing))
        if names := [name for name, b in other_buffers(context).items() if id(b) in known]:
            context.warn_once("learning buffers", learning_buffers(names))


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
