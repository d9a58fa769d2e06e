"""The interface of extensions.

Their hooks run in this order: ``before_step``, ``before_update``, ``after_update``, ``sends``,
``before_round``, ``after_round``, ``after_step``. With ``mix_first``, a round precedes the update.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.step import Step


def sample_gradients(step: Step, note: Callable[[], None]) -> None:
    """Note the gradients now, and again if a closure computes them."""
    note()
    if not (step.has_gradients or step.is_compiled):
        step.update = partial(_after_closure, note, step.update)


def _after_closure(
    then: Callable[[], None], update: Callable[..., Any], /, *arguments: Any, **keywords: Any
) -> Any:
    """Run an update, and call ``then`` when its closure has computed the gradients."""
    closure = arguments[0] if arguments else keywords.get("closure")
    if not callable(closure):
        return update(*arguments, **keywords)

    def watched(*given: Any, **named: Any) -> Any:
        loss = closure(*given, **named)
        then()
        return loss

    if arguments:
        return update(watched, *arguments[1:], **keywords)
    return update(**keywords | {"closure": watched})


class Extension:
    """Hooks around a step, its inner update, and a round; no-ops by default."""

    def before_step(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Run before anything else of a step."""

    def after_step(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Run after the update and the round of a step."""

    def before_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        """Run just before the inner optimizer."""

    def after_update(self, context: RoundContext, state: RoundState, step: Step) -> Changes | None:
        """Run just after the inner optimizer; return new state."""
        return None

    def sends(self, context: RoundContext, state: RoundState) -> list[list[Tensor]]:
        """Return for each parameter the tensors that a round averages with it, in place."""
        return []

    def before_round(self, context: RoundContext, state: RoundState) -> None:
        """Run when a round is planned, before its first bucket is sent."""

    def after_round(
        self, context: RoundContext, state: RoundState, plan: Plan, x: Buckets
    ) -> Changes:
        """Correct a periodic round's result ``x`` before it is written; return new state."""
        return {}
