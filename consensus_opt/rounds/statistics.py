"""Sums of losses and of squared gradient norms over the steps since the last round.

The critical consensus distance is proportional to the gradients' norm (Kong et al., ICML 2021).
Gradients are measured as ``step()`` finds them: clipped, if the user clips, and without weight
decay. These choices are ours, not the paper's.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from consensus_opt.rounds.context import Context
from consensus_opt.transports.tensors import local, norms


def gradients_of_step(context: Context) -> Tensor | None:
    """Return this rank's share of ``||g||^2``; None where there are no gradients."""
    if (norm := context.engine.gradient_norm()) is not None:
        return torch.tensor(norm**2 / context.shards.size, dtype=torch.float64, device="cpu")
    found = list(context.inventory.shared().values())
    elsewhere = context.uncounted(found)
    counted = [p for i, p in enumerate(found) if i not in elsewhere]
    return squared_gradients(counted, bool(context.transport.batch))


def loss_of_step(context: Context, loss: Any) -> Tensor:
    """Return a reported loss as one finite number for each worker; NaN ranks as the worst."""
    own = torch.as_tensor(loss).detach().double()
    shape = context.transport.batch
    if own.numel() != math.prod(shape):
        raise ValueError(
            f"the loss that was reported has the shape {tuple(own.shape)}, and "
            f"{context.method.average} needs one number of each worker; write "
            "optimizer.report_loss(loss.mean())"
        )
    return own.nan_to_num(1e300, 1e300).reshape(shape)


def squared_gradients(parameters: Sequence[Tensor], stacked: bool = False) -> Tensor | None:
    """Return ``||g||^2``, for stacked workers one for each; None where there are no gradients."""
    found = [local(p.grad).detach() for p in parameters if p.grad is not None]
    dense = [g.coalesce().values() if g.is_sparse else g for g in found]
    if not dense:
        return None
    if not stacked:
        return norms(dense).double().square().sum()
    rows = [torch.linalg.vector_norm(g.reshape(len(g), -1), dim=-1) for g in dense]
    return torch.stack([row.to(rows[0].device) for row in rows]).double().square().sum(0)


def with_step(sums: Tensor, value: Tensor) -> Tensor:
    """Add a step's value to an accumulator (sum, count), ``batch + (2,)``, if it is finite.

    That is decided on the device: reading the value would cause a host sync.
    """
    one = torch.stack([value, torch.ones_like(value)], dim=-1)
    return sums.to(one.device) + torch.where(value.isfinite().unsqueeze(-1), one, 0.0)
