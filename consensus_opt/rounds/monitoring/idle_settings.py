"""Warns of settings that will do nothing."""

from __future__ import annotations

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.state import State


def check_workers(context: Context) -> None:
    """Warn if several ranks form a single worker, which has nobody to average with."""
    ranks = context.ranks_per_node * context.shards.size
    if context.transport.size == 1 < ranks and not context.is_elastic:
        smaller = max(size for size in range(1, ranks) if ranks % size == 0)
        context.diagnostics.warn_once(
            "one worker",
            f"all {ranks} ranks are one worker, so there are no rounds, and {context.method.name} "
            "does nothing: gradients are averaged in every step. Start more nodes, or make several "
            f"workers of these ranks, as with {context.engine.spell('replica_size', smaller)}",
        )


def check_period(context: Context, state: State, steps: int | None) -> None:
    """Warn if training ends before its first round."""
    if steps is None or state.rounds or context.transport.size == 1:
        return
    period, timing = state.period, context.method.timing
    first = timing.next_round(period.last_round, period.agreed_lr, context.total_steps)
    if first > steps and not timing.uses_lr:
        context.diagnostics.warn_once(
            "period",
            f"the first round is due at step {first}, and training has {steps} steps, so each "
            f"worker trains alone; choose a shorter period, as in "
            f"{context.engine.spell('period', max(1, steps // 10))}",
        )
