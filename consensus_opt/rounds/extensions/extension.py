"""The interface of extensions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from torch import Tensor

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import Changes, State
from consensus_opt.transports.buckets import Buckets


class Step(Protocol):
    """One call of ``step()``."""

    has_gradients: bool
    """Whether gradients are final before the update: no closure, no loss scale in them."""
    is_compiled: bool
    """Whether ``torch.compile`` traces the update, and so compiles it anew for other settings."""
    update: Callable[..., Any]
    """The inner optimizer's ``step``; ``before_update`` may wrap it."""

    @property
    def is_applied(self) -> bool:
        """Whether the update changes parameters; after an overflow it does not."""


class Extension:
    """Hooks around a step, its inner update, and a round; no-ops by default."""

    def before_step(self, context: Context, state: State, step: Step) -> None:
        """Run before anything else of a step."""

    def after_step(self, context: Context, state: State, step: Step) -> None:
        """Run after the update and the round of a step."""

    def before_update(self, context: Context, state: State, step: Step) -> None:
        """Run just before the inner optimizer."""

    def after_update(self, context: Context, state: State, step: Step) -> Changes | None:
        """Run just after the inner optimizer; return new state."""
        return None

    def sends(self, context: Context, state: State) -> list[list[Tensor]]:
        """Return for each parameter the tensors that a round averages with it, in place."""
        return []

    def before_round(self, context: Context, state: State) -> None:
        """Run when a round is planned, before its first bucket is sent."""

    def after_round(self, context: Context, state: State, plan: Plan, x: Buckets) -> Changes:
        """Correct a periodic round's result ``x`` before it is written; return new state."""
        return {}
