"""Tells from the sketches of the workers' gradients whether a higher learning rate would help.

While the rate is low, the mean gradient keeps its direction, and the loss falls in proportion to
the rate. Under a high one the model overshoots, so that the gradient turns against those before it.
Noise alone leaves their cosine at 0. Its sign is Pflug's test of a step size (1983).

Only directions count, because workers may clip their gradients, or scale their losses.
"""

import math
from typing import NamedTuple

import numpy as np

from consensus_opt.methods import tuning
from consensus_opt.methods.motion import rounded
from consensus_opt.topology.mixing_matrix import Matrix


class Descent(NamedTuple):
    """Moving averages over the steps so far, without bias correction.

    Attributes:
        direction: The decaying sum of the sketches of the mean gradient.
        cosine: The cosine between that sum and the next mean gradient, at ``peak_lr`` or below.
        peak_lr: The largest learning rate so far.
        coherence: The squared norm of the mean gradient, if each worker's is 1.
        weight: The divisor that corrects the bias of ``coherence``.
    """

    direction: tuple[float, ...] = ()
    cosine: float = 0.0
    peak_lr: float = 0.0
    coherence: float = 0.0
    weight: float = 0.0

    def after(self, gradients: Matrix, peak_lr: float) -> Descent:
        """Return the averages after a step, given the sketch of each worker's gradient."""
        norms = np.linalg.norm(gradients, axis=1, keepdims=True)
        are_averaged = (gradients == gradients[0]).all()
        if are_averaged or not (np.isfinite(norms).all() and norms.all()):
            return self
        mean = (gradients / norms).mean(0)
        before = np.array(self.direction or 0 * mean)
        lengths = math.hypot(*mean) * math.hypot(*before)
        is_warming_up = peak_lr > self.peak_lr  # what held at a lower rate says nothing of this one
        return Descent(
            direction=tuple((tuning.DIRECTION_DECAY * before + mean).tolist()),
            cosine=0.0 if is_warming_up else _smoothed(self.cosine, mean @ before / (lengths or 1)),
            peak_lr=peak_lr,
            coherence=_smoothed(self.coherence, mean @ mean),
            weight=_smoothed(self.weight, 1.0),
        )

    def headroom(self, lr: float) -> float:
        """From 0 where this rate is high already, to 1 where it is low.

        A rate that stays at its peak is further from diverging than a schedule's peak. So it counts
        as low unless the model overshoots, and any other only while the descent is clear.
        """
        is_constant = 0 < lr == self.peak_lr
        return min(1.0, max(0.0, self.cosine / tuning.CLEAR_DESCENT + is_constant))

    def shortfall(self, workers: int) -> float:
        """Return how much longer a worker's gradient is than their mean, up to ``sqrt(n)``."""
        return math.sqrt(min(workers, self.weight / self.coherence)) if self.coherence else 1.0


def _smoothed(average: float, value: float) -> float:
    return rounded(tuning.STEP_SMOOTHING * average + (1 - tuning.STEP_SMOOTHING) * value)
