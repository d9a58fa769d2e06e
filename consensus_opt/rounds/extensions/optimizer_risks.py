"""Looks for the optimizers and numbers of workers with which streaming loses accuracy."""

from functools import partial

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions.extension import Extension, Step, sample_gradients
from consensus_opt.rounds.extensions.trust_ratio import TrustRatio
from consensus_opt.rounds.monitoring.risks import Risk, most_workers
from consensus_opt.rounds.state import State


class OptimizerRisks(Extension):
    """Examines the settings and the first updates, and adds what it finds to ``risks``."""

    def __init__(self) -> None:
        self._trust_ratio: TrustRatio | None = None

    def before_update(self, context: Context, state: State, step: Step) -> None:
        if self._trust_ratio is None and context.transport.size > 1:
            self._trust_ratio = TrustRatio(context.engine.base_optimizer)
            context.diagnostics.risks |= _in_settings(context)
            self._note_verdict(context)
        if self._trust_ratio is not None and self._trust_ratio.is_found is None:
            note = partial(self._trust_ratio.note_gradients, context.transport.batch)
            sample_gradients(step, note)

    def after_update(self, context: Context, state: State, step: Step) -> None:
        if self._trust_ratio is not None and self._trust_ratio.is_found is None:
            self._trust_ratio.judge(step.rate)
            self._note_verdict(context)

    def _note_verdict(self, context: Context) -> None:
        if self._trust_ratio is not None and self._trust_ratio.is_found:
            context.diagnostics.risks.add(Risk.TRUST_RATIO)


def _in_settings(context: Context) -> set[Risk]:
    method = context.method
    groups = context.engine.base_optimizer.param_groups
    found = set()
    if method.translate and any(group.get("lr") is None for group in groups):
        found.add(Risk.NO_RATE)
    if context.transport.size > most_workers(method):
        found.add(Risk.WORKERS)
    return found
