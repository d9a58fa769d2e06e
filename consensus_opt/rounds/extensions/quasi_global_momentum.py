"""Quasi-global momentum: momentum along the change of the parameters in step and round.

With non-IID data, local momentum pulls each worker on toward its own optimum. Here the momentum
follows the parameters, through the local step and the exchanges after it; no message is needed:

    d = (x_t - x_{t+1}) / lr        m <- beta m + (1 - beta) d

A step without a round counts as one whose exchange changed nothing.

Source: Lin et al., "Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data", ICML 2021, with its mu = beta.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.plan import is_due
from consensus_opt.rounds.state import RoundState
from consensus_opt.worker.step import Step

_BUFFER = "momentum_buffer"


def check_momentum(groups: Sequence[Mapping[str, Any]]) -> None:
    """Raise ``ValueError`` unless all parameter groups have momentum."""
    for number, group in enumerate(groups):
        if not group.get("momentum"):
            raise ValueError(
                f"the policy for optimizer state is 'quasi_global', and parameter group {number} "
                f"has momentum {group.get('momentum')!r}; it must be above 0; write "
                "torch.optim.SGD(parameters, lr, momentum=0.9), or state='average' for Adam"
            )


class QuasiGlobalMomentum(Extension):
    """Sets the ``"momentum_buffer"`` of SGD or RMSprop. Memory: two more models during a step."""

    def before_step(self, context: RoundContext, state: RoundState, step: Step) -> None:
        lr, held = context.engine.lr(), context.engine.state
        # A round undoes a distance that grew at the learning rate of the period's start.
        faster = max(1.0, state.period.own_lr / lr) if lr > 0 and is_due(context, state) else 1.0
        self._groups: list[Any] = []
        for group in context.engine.optimizer.param_groups if context.transport.size > 1 else ():
            if not (parameters := list(group["params"])):
                continue
            buffers = [held.get(p, {}).get(_BUFFER) for p in parameters]
            pairs = zip(parameters, buffers, strict=True)
            found = [torch.zeros_like(p) if b is None else b for p, b in pairs]
            # Multiplying by 1 copies all tensors in a few kernels.
            momenta = list(torch._foreach_mul(found, 1.0))
            starts = list(torch._foreach_mul([p.detach() for p in parameters], 1.0))
            self._groups.append((group, group["lr"] * faster, parameters, starts, momenta))

    @torch.no_grad()
    def after_step(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Set the momentum after the step and its round; a learning rate of 0 keeps it."""
        groups, self._groups = self._groups, []
        for group, lr, parameters, starts, momenta in groups if step.is_applied else ():
            held = [context.engine.state.get(p, {}).get(_BUFFER) for p in parameters]
            with_momentum = [i for i, buffer in enumerate(held) if buffer is not None]
            if not with_momentum:
                continue
            before, moved = [momenta[i] for i in with_momentum], [starts[i] for i in with_momentum]
            if lr != 0:
                torch._foreach_sub_(moved, [parameters[i].detach() for i in with_momentum])
                torch._foreach_div_(moved, float(lr))
                torch._foreach_mul_(before, group["momentum"])
                torch._foreach_add_(before, moved, alpha=1 - group["momentum"])
            torch._foreach_copy_([held[i] for i in with_momentum], before)
