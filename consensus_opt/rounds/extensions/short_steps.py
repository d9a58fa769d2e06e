"""Looks for the scripts in which streaming moves the workers' mean less far than DDP's model.

These are clipped SGD, and an adaptive optimizer with rare rows or with a compiled step.
"""

from functools import partial

from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension, sample_gradients
from consensus_opt.rounds.monitoring.clipping import Clipping
from consensus_opt.rounds.monitoring.rare_rows import RareRows
from consensus_opt.rounds.monitoring.risks import Risk
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming import parts
from consensus_opt.transports.tensors import local
from consensus_opt.worker.step import Step

_FIRST_STEPS, _CLIPPING_INTERVAL = 256, 8
"""Norms are sampled in each of the first steps, and then at this interval: they may grow."""
_ROWS_INTERVAL = 256
_ROWS_STEPS = 2, 3, 5
"""In each such interval, the two steps whose rows are compared, and the one that judges them."""


class ShortSteps(Extension):
    """Samples the gradients now and then, and adds what it finds to ``risks``."""

    def __init__(self) -> None:
        self._steps = 0
        self._has_sample = False  # whether the shards have yet to add up their norms
        self._clipping = Clipping()
        self._rare_rows = RareRows()

    def _samples_norms(self, context: RoundContext) -> bool:
        """Tell whether this step does; the shards of a worker get the same answer."""
        is_due = self._steps <= _FIRST_STEPS or not self._steps % _CLIPPING_INTERVAL
        return is_due and context.transport.size > 1 and not context.engine.is_adaptive()

    def before_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        self._steps += 1
        if context.transport.size > 1 and parts.normalizes(context, state):
            self._look_for_rare_rows(context, step)
            method = context.method
            measures_rate = method.translate and method.steering and method.measures_updates
            if step.is_compiled and measures_rate:
                context.diagnostics.risks.add(Risk.COMPILED_STEP)
        if self._samples_norms(context):
            context.engine.watch_clipping()
            sample_gradients(step, lambda: self._clipping.note_gradients(_gradients(context)))

    def after_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        if self._samples_norms(context):
            self._has_sample = True
            if (is_clipped := context.engine.has_clipped()) is not None:
                self._clipping.add_verdict(is_clipped)
        # The thread of a round in flight may be using the transport of the shards.
        if self._has_sample and (context.shards.size == 1 or state.launched is None):
            self._has_sample = False
            self._clipping.add_sample(context.shards)
        if self._clipping.is_found and not parts.normalizes(context, state):
            context.diagnostics.risks.add(Risk.CLIPPED_SGD)

    def _look_for_rare_rows(self, context: RoundContext, step: Step) -> None:
        if (place := self._steps % _ROWS_INTERVAL) not in _ROWS_STEPS or context.transport.batch:
            return
        turn = _ROWS_STEPS.index(place)
        if turn < 2:
            parameters = list(context.inventory.shared().values())
            sample_gradients(step, partial(self._rare_rows.note_gradients, turn, parameters))
        elif self._rare_rows.are_found():
            context.diagnostics.risks.add(Risk.RARE_ROWS)


def _gradients(context: RoundContext) -> list[Tensor]:
    """Return this rank's share of its worker's gradients; of stacked workers, the first one's."""
    parameters = list(context.inventory.shared().values())
    elsewhere = context.uncounted(parameters)
    counted = (p.grad for i, p in enumerate(parameters) if i not in elsewhere)
    found = (local(each) for each in counted if each is not None)
    dense = [each.coalesce().values() if each.is_sparse else each for each in found]
    return [each[0] for each in dense] if context.transport.batch else dense
