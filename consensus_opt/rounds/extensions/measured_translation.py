"""Rescales the settings of any optimizer, under the default rule of ``controlled_streaming()``.

It measures whether the optimizer is adaptive (``linearity.py``), and the shortfall
(``methods/motion.py``). In a blocking step an adaptive optimizer may exceed its peak learning rate.
SGD needs no rescaling, and LARS must not get any (``_trust_ratio.py``).

In an overlapped step, in the warm-up and under ``torch.compile``, the cap on the learning rate is
the schedule's peak so far, as in ``translation.py``.
"""

from __future__ import annotations

import math
from functools import partial

from consensus_opt.methods import tuning
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions._trust_ratio import TrustRatio, warning
from consensus_opt.rounds.extensions.extension import Step, sample_gradients
from consensus_opt.rounds.extensions.linearity import Linearity
from consensus_opt.rounds.extensions.translation import (
    Factors,
    Translation,
    capped,
    describe_changes,
)
from consensus_opt.rounds.state import Changes, State
from consensus_opt.rounds.streaming import parts


class MeasuredTranslation(Translation):
    """Follows what the first updates show."""

    def __init__(self) -> None:
        super().__init__()
        self._linearity = Linearity()
        self._trust_ratio: TrustRatio | None = None

    def _measures(self, context: Context, state: State) -> bool:
        is_open = state.normalizes is None and not self._linearity.has_given_up
        return is_open and context.transport.size > 1

    @property
    def _has_trust_ratio(self) -> bool:
        return self._trust_ratio is not None and bool(self._trust_ratio.is_found)

    def before_update(self, context: Context, state: State, step: Step) -> None:
        if self._trust_ratio is None and context.transport.size > 1:
            self._trust_ratio = TrustRatio(context.engine.base_optimizer)
        if self._measures(context, state):
            where = context.engine.optimizer, context.transport.batch
            note = partial(self._linearity.note_gradients, *where, state.clock == 1)
            sample_gradients(step, note)
        if self._trust_ratio is not None and self._trust_ratio.is_found is None:
            note = partial(self._trust_ratio.note_gradients, context.transport.batch)
            sample_gradients(step, note)
        super().before_update(context, state, step)

    def after_update(self, context: Context, state: State, step: Step) -> Changes:
        if self._measures(context, state):
            state = state._replace(normalizes=self._linearity.normalizes())
        if (trust_ratio := self._trust_ratio) is not None:
            if trust_ratio.is_found is None:
                trust_ratio.judge(self._factors.rate if self._factors else 1.0)
            if trust_ratio.is_found:
                state = state._replace(normalizes=False)
            if trust_ratio.is_found and context.is_rank_0:
                context.diagnostics.warn_once("trust ratio", warning(trust_ratio.name))
        if not self._measures(context, state):
            self.log_rule(context, state, step)
        self.log_changes(context, state)
        return {"normalizes": state.normalizes}

    def factors(self, context: Context, state: State, is_compiled: bool) -> Factors | None:
        agreed = state.steering.normalizes
        is_adaptive = parts.normalizes(context, state) if agreed is None else agreed
        if self._has_trust_ratio or not is_adaptive:
            return None
        workers = context.transport.size
        peak = state.peak_lr
        if is_compiled:
            return capped(context, state, math.sqrt(workers), peak, is_compiled)
        if parts.is_awaited(context, state):
            peak *= blocking_cap(context.engine.lr(), peak)
        found = capped(context, state, state.steering.motion.shortfall(workers), peak, is_compiled)
        return found._replace(max_alpha=alpha_cap(state.clock))

    def describe(self, context: Context, state: State) -> str:
        how = "as measured" if state.normalizes is not None else "to judge by its settings"
        if self._has_trust_ratio:
            return "is treated as SGD is, and its learning rate is never raised"
        if parts.normalizes(context, state):
            changes = describe_changes(context, is_measured=True)
            return f"normalizes its updates, {how}, and {changes}"
        return f"is linear in the gradients, {how}, and keeps its settings"


def blocking_cap(lr: float, peak_lr: float) -> float:
    """Return the multiple of the peak learning rate so far that a blocking step may take."""
    if lr > peak_lr:  # a larger rate would cut the user's warm-up short
        return 1.0
    return tuning.AWAITED_PLATEAU if lr == peak_lr else tuning.AWAITED_PEAK


def alpha_cap(step: int) -> float:
    """Return how far RMSprop's alpha may rise in a step, which is counted from 1.

    RMSprop has no bias correction. If its second moment spanned more steps than have been taken,
    it would be too small, and the updates would be too large.
    """
    return min(tuning.MAX_BETA2, 1 - 1 / step)
