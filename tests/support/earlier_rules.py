"""The default rule of release 0.3.0, with all the constants that today's rule does without.

Under it, that release's saved states continue to that release's numbers. It lacks that release's
blocking steps with SGD, which were damped and gave the model's parts different numbers of bits.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from unittest.mock import patch

import numpy as np

from consensus_opt.methods import motion, steering
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.descent import Descent
from consensus_opt.methods.motion import Motion, rounded
from consensus_opt.methods.steering_rules import peak_of, toward
from consensus_opt.methods.steering_state import Gains, Reading, SteeringState
from consensus_opt.rounds.extensions import translation


class _Rule(DefaultRule):
    def measured(self, reading: Reading, state: SteeringState) -> SteeringState:
        cap = 0.92 if reading.normalizes else 0.6
        with patch.object(motion, "lengthening", lambda cosine: (1 - min(cosine, cap)) ** -0.5):
            return super().measured(reading, state)

    def with_level(
        self, reading: Reading, state: SteeringState, most: float, decay: float
    ) -> SteeringState:
        if state.level is None or not (reading.step and state.motion.weight):
            return super().with_level(reading, state, most, decay)
        now = state.motion.stride / state.motion.weight
        peak = peak_of(now, state.motion.peak_stride, decay)
        multiple = 1.3
        if reading.normalizes:
            multiple = float(np.interp(state.motion.persistence, (0.75, 0.87), (0.78, 0.93)))
            multiple *= 1.12 if len(reading.updates) == 2 else 1
        if state.level > 1.5 and not reading.is_gossip:
            multiple *= 1.5
        target = rounded(self.tolerance * multiple * peak * (now / peak) ** 0.25)
        return toward(target, reading, state, most)

    def gains(self, state: SteeringState, usual_pull: float) -> Gains:
        return Gains(state.motion.between(1.1, usual_pull), state.motion.between(1.0, 1.55))


def _shortfall(self: Motion, workers: int) -> float:
    return math.sqrt(min(workers, max(1.0, 1 / self.coherence)))


def capped_rate() -> AbstractContextManager[object]:
    """Let no measurement lift the cap on the learning rate, as until 0.7.0."""
    return patch.object(Descent, "headroom", lambda *_: 0.0)


@contextmanager
def released_rule() -> Iterator[None]:
    """Let `controlled_streaming()` decide as it did in 0.3.0."""
    with (
        capped_rate(),
        patch.object(steering, "DefaultRule", _Rule),
        patch.object(Motion, "shortfall", _shortfall),
        patch.object(motion, "newest_share", lambda weight: max((1 - 0.95) / weight, 0.1)),
        patch.object(translation, "blocking_cap", lambda lr, peak: 2.5 if lr == peak else 1.7),
    ):
        yield
