"""How the workers' mean moves, as the sketches of their updates ``u_m`` show it.

Two measurements tell control what the optimizer does, whatever its class:

    shortfall = ||u_m|| / ||mean(u)||           persistence = cos(mean(u), the mean before)

An adaptive optimizer takes as long a step on one worker's batch as on DDP's. So
the mean falls short of DDP's step by the first factor: 1 where workers agree, sqrt(n) in noise.

The *effective step length* ``||mean(u)|| (1 + persistence)``, saved as ``stride``, is the
unit of the default target. Momentum lengthens it, and tolerates gradients from further away. It
shrinks as workers are added.
"""

import math
from typing import NamedTuple

from consensus_opt.methods import tuning
from consensus_opt.topology.mixing_matrix import Matrix


class Motion(NamedTuple):
    """Moving averages over the steps so far.

    Attributes:
        update: The sketch of the last mean update.
        weight: The divisor that corrects the bias of ``stride``.
        coherence: The moving average of ``1 / shortfall^2``, which is 1 where all workers agree.
        persistence: The cosine of successive mean updates; Adam's own until there are two.
        stride: The effective step length, without bias correction.
        peak_stride: The largest ``stride`` so far.
    """

    update: tuple[float, ...] = ()
    weight: float = 0.0
    coherence: float = 1.0
    persistence: float = tuning.ADAM_PERSISTENCE
    stride: float = 0.0
    peak_stride: float = 0.0

    def after(self, updates: Matrix) -> Motion:
        """Return the averages after a step, given the sketch of each worker's update."""
        mean = updates.mean(0)
        norm = rounded(math.hypot(*mean))
        if not 0 < norm < math.inf:
            return self
        keep = tuning.STEP_SMOOTHING
        weight = keep * self.weight + (1 - keep)
        rate = newest_share(weight)
        coherence = norm**2 / (updates**2).sum(1).mean()
        persistence = self.persistence
        if self.update:
            cosine = mean @ self.update / (norm * math.hypot(*self.update))
            persistence = rounded(persistence + rate * (cosine - persistence))
        stride = norm * lengthening(persistence)
        stride = keep * self.stride + (1 - keep) * stride
        return Motion(
            update=tuple(mean.tolist()),
            weight=weight,
            coherence=rounded(self.coherence + rate * (coherence - self.coherence)),
            persistence=persistence,
            stride=stride,
            peak_stride=max(self.peak_stride, stride),
        )

    def shortfall(self, workers: int) -> float:
        """Return it within its bounds; it exceeds them where the workers' data differ."""
        squared = rounded(self.coherence ** -self.between(1.0, tuning.SHORTFALL_POWER))
        return math.sqrt(min(workers, max(1.0, squared)))

    def between(self, without_momentum: float, with_momentum: float) -> float:
        """Interpolate by the persistence, from 0 to Adam's."""
        share = min(1.0, max(0.0, self.persistence / tuning.ADAM_PERSISTENCE))
        return rounded(without_momentum + share * (with_momentum - without_momentum))


def newest_share(weight: float) -> float:
    """Return the share of the newest value in a moving average whose bias is corrected."""
    return (1 - tuning.STEP_SMOOTHING) / weight


def lengthening(persistence: float) -> float:
    """Return the effective step length divided by the norm of the mean's update."""
    return 1 + max(0.0, persistence)


def rounded(value: float) -> float:
    """Round to 4 digits, so that decisions do not depend on a math library's last bits."""
    return float(f"{value:.3e}")
