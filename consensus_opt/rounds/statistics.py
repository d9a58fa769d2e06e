"""What a worker measures in its steps for the next round: losses, gradients and updates.

The critical consensus distance is proportional to the gradients' norm (Kong et al., ICML 2021).
Gradients are measured as ``step()`` finds them: clipped, if the user clips, and without weight
decay. These choices are ours, not the paper's.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.rounds.streaming.meter import Meter
from consensus_opt.rounds.streaming.parts import is_awaited
from consensus_opt.transports.tensors import local, norms


class Measurements:
    """Measures a step's gradients and its update, as far as the method needs them."""

    def __init__(self) -> None:
        self.hides_next_update = False
        self._needs_gradient_norm = False  # this step's gradients are yet to be measured
        self._before_update: tuple[Meter, Tensor] | None = None  # a sample of the parameters

    def begin_step(self, context: RoundContext, state: RoundState, has_gradients: bool) -> Changes:
        """Measure the gradients now if they are final, and otherwise after the update."""
        self._needs_gradient_norm = context.method.uses_gradients and context.has_peers
        return self._gradient_norm(context, state) if has_gradients else {}

    def before_update(self, context: RoundContext, state: RoundState) -> None:
        if self.hides_next_update:
            self.hides_next_update = False
        elif context.method.measures_updates and context.has_peers:
            meter = context.participants(state.moved).meter
            self._before_update = None if meter is None else (meter, meter.sample())

    def after_update(self, context: RoundContext, state: RoundState) -> Changes:
        """Return the changes to the state that record this step's gradients and update."""
        changes = self._gradient_norm(context, state)
        if (sketch := context.diagnostics.gradient_sketch.take()) is not None:
            changes["sketch"] = sketch if state.sketch is None else sketch + state.sketch.to(sketch)
        if self._before_update is not None:
            meter, sample = self._before_update
            self._before_update = None
            now = context.participants(state.moved).meter  # after ``p.data = ...`` a new one
            meter = now if now is not None and now.runs == meter.runs else meter
            update = meter.update_since(sample, is_awaited(context, state))
            if context.method.round_trip > 1 and state.update is not None:
                update = update + state.update.to(update)  # control sees them as one step
            changes["update"] = update
        return changes

    def _gradient_norm(self, context: RoundContext, state: RoundState) -> Changes:
        if not self._needs_gradient_norm or (squared := _gradients_of_step(context)) is None:
            return {}
        self._needs_gradient_norm = False
        return {"gradients": with_step(state.gradients, squared)}


def _gradients_of_step(context: RoundContext) -> Tensor | None:
    """Return this rank's share of ``||g||^2``; None where there are no gradients."""
    if (norm := context.engine.gradient_norm()) is not None:
        return torch.tensor(norm**2 / context.shards.size, dtype=torch.float64, device="cpu")
    found = list(context.inventory.shared().values())
    elsewhere = context.uncounted(found)
    counted = [p for i, p in enumerate(found) if i not in elsewhere]
    return squared_gradients(counted, bool(context.transport.batch))


def loss_of_step(context: RoundContext, loss: float | Tensor) -> Tensor:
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
