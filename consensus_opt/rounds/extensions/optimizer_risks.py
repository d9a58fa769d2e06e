"""Looks for the optimizers and numbers of workers with which streaming loses accuracy."""

from functools import partial

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension, sample_gradients
from consensus_opt.rounds.extensions.trust_ratio import TrustRatio
from consensus_opt.rounds.monitoring.risks import Risk, most_workers
from consensus_opt.rounds.state import RoundState
from consensus_opt.worker.step import Step


class OptimizerRisks(Extension):
    """Examines the settings and the first updates, and adds what it finds to ``risks``."""

    _trust_ratio: TrustRatio | None = None

    def before_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        if self._trust_ratio is None and context.transport.size > 1:
            self._trust_ratio = TrustRatio(context.engine.base_optimizer)
            _note_settings(context)
            self._note_verdict(context)
        if self._trust_ratio is not None and self._trust_ratio.is_found is None:
            note = partial(self._trust_ratio.note_gradients, context.transport.batch)
            sample_gradients(step, note)

    def after_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        if self._trust_ratio is not None and self._trust_ratio.is_found is None:
            self._trust_ratio.judge(step.rate)
            self._note_verdict(context)

    def _note_verdict(self, context: RoundContext) -> None:
        if self._trust_ratio is not None and self._trust_ratio.is_found:
            context.diagnostics.risks.add(Risk.TRUST_RATIO)


def _note_settings(context: RoundContext) -> None:
    groups = context.engine.base_optimizer.param_groups
    if context.method.translate and any(group.get("lr") is None for group in groups):
        context.diagnostics.risks.add(Risk.NO_RATE)
    if context.transport.size > most_workers(context.method):
        context.diagnostics.risks.add(Risk.WORKERS)
