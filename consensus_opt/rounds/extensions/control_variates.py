"""Control variates for workers with non-IID data: each adds ``c - c_m`` to its gradients.

c_m is the mean gradient of worker m since the last round, and c the mean of these over the workers,
which is sent in the exchanges of the round. Local steps then follow the global gradient. It
works with every method and every optimizer that reads ``p.grad``.

Source: Karimireddy et al., "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", ICML
2020. Gradients are averaged over the local steps (their option II).
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.step import Step

VARIATE, MEAN, STEPS = "control_variate", "gradient_mean", "gradient_steps"
type Variates = dict[Tensor, dict[str, Any]]
"""For each parameter, the entries that this extension has in the optimizer's state."""


class ControlVariates(Extension):
    """Keeps its values in the state of the inner optimizer. Memory: two more models."""

    @torch.no_grad()
    def before_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Add ``c - c_m`` to the gradients, and average them: the update may change them."""
        self._first: dict[Tensor, Tensor] = {}
        if not step.is_applied:
            return
        if not step.has_gradients:
            raise ValueError(
                "state is 'control_variates', which changes gradients before the inner step, "
                "and a closure or a fused optimizer makes others in it; call step() without a "
                "closure, on an optimizer with fused=False"
            )
        by_steps: dict[int, list[tuple[Tensor, Tensor, Tensor]]] = {}
        for parameter in context.trained(state.moved):
            if (gradient := parameter.grad) is None:
                continue
            if MEAN not in (held := context.engine.state.get(parameter, {})):
                self._first[parameter] = torch.empty_like(parameter).copy_(gradient)
                continue
            held[STEPS] += 1
            by_steps.setdefault(held[STEPS], []).append((gradient, held[VARIATE], held[MEAN]))
        for steps, found in by_steps.items():
            gradients, variates, means = map(list, zip(*found, strict=True))
            torch._foreach_add_(gradients, variates)
            torch._foreach_lerp_(means, gradients, 1 / steps)

    def after_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Store first gradients only now: an optimizer initializes only an empty state."""
        for parameter, gradient in self._first.items():
            held = context.engine.state[parameter]
            held.setdefault(VARIATE, torch.zeros_like(parameter))
            held[MEAN], held[STEPS] = gradient, 1

    def sends(self, context: RoundContext, state: RoundState) -> list[list[Tensor]]:
        found = [context.engine.state.get(p, {}) for p in context.trained(state.moved)]
        return [[held[MEAN]] if MEAN in held else [] for held in found]

    def before_round(self, context: RoundContext, state: RoundState) -> None:
        """Subtract this worker's mean gradient c_m from the variates, before it is averaged.

        A worker sends ``c_m + (c - c_m)`` with the variates of the last round, so that gossip comes
        closer to c from round to round. Without a gradient since that round, c_m is 0. After a
        reset the old variates do not sum to 0, and c_m alone is sent.
        """
        found = [context.engine.state.get(p, {}) for p in context.trained(state.moved)]
        self._sent = sent = [held for held in found if MEAN in held]
        for held in sent:
            if not held[STEPS]:
                held[MEAN].copy_(held[VARIATE])
        if sent:
            means, variates = [held[MEAN] for held in sent], [held[VARIATE] for held in sent]
            if not state.has_averaged:
                torch._foreach_sub_(means, variates)
                torch._foreach_zero_(variates)
            torch._foreach_sub_(variates, means)

    def after_round(
        self, context: RoundContext, state: RoundState, plan: Plan, x: Buckets
    ) -> Changes:
        """Add c to the variates."""
        if sent := self._sent:
            torch._foreach_add_([held[VARIATE] for held in sent], [held[MEAN] for held in sent])
        for held in sent:
            held[STEPS] = 0
        return {}


def of(state: Mapping[Any, Any]) -> Variates:
    """Return the variates in an optimizer's state, without copying their tensors."""
    found = {p: held for p, held in state.items() if isinstance(held, dict) and VARIATE in held}
    return {p: {name: held[name] for name in (VARIATE, MEAN, STEPS)} for p, held in found.items()}


def restore(state: Mapping[Any, Any], variates: Variates) -> None:
    """Put variates back, for the parameters that have a state."""
    for parameter, values in variates.items():
        if parameter in state:
            state[parameter].update(values)


def reset(state: Mapping[Any, Any]) -> None:
    """Delete the variates from an optimizer's state: with other workers they do not sum to 0."""
    for held in state.values():
        for name in (VARIATE, MEAN, STEPS) if isinstance(held, dict) else ():
            held.pop(name, None)
