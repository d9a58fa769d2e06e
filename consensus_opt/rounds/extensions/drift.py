"""Measures the drift, which is the unit of DPPF's radius."""

from consensus_opt.errors import PeerError
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.plan import Plan, sketches
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.transports.buckets import Buckets


class DriftMeter(Extension):
    """Compares sketches of the workers from round to round."""

    def after_round(
        self, context: RoundContext, state: RoundState, plan: Plan, x: Buckets
    ) -> Changes:
        if not state.has_averaged:  # the workers have changed since the launch
            return {}
        assert plan.spread is not None  # a method with a radius measures it
        after = plan.spread.after
        if context.method.keeps or context.method.weighs_by:  # the plan cannot foresee these
            try:
                after, _ = sketches(context, x)
            except PeerError:
                if not context.is_elastic:
                    raise
                return {}  # the round is committed, and stays unmeasured
        return {"drift": state.drift.measured(plan.spread.before, after)}
