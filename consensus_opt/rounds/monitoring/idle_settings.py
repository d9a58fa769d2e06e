"""Warns of settings that will do nothing."""

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.job import one_worker_warning
from consensus_opt.rounds.state import State


def check_workers(context: Context) -> None:
    """Warn if several ranks form a single worker, which has nobody to average with."""
    warning = one_worker_warning(context.job, context.spell)
    if warning and not context.is_elastic:
        context.diagnostics.warn_once("one worker", warning)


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
            f"{context.spell('period', max(1, steps // 10))}",
        )
