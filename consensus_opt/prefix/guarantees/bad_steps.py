"""Lets all ranks skip a step together, after one of them has had a gradient that is not finite.

Under DDP all ranks see such a gradient, and their scripts and loss scalers react alike. Here only
one rank has it. That rank replaces it by zeros before its script can see it, and tells the others
in the background. A few steps later all ranks get NaN gradients in the same step, and react alike.
If a script does not react, the update of that step is left out.

Until a step is healthy again the ranks wait for each other's word, as they do in the first step. So
a scaler that has to halve its scale several times loses only two steps for each.
"""

import math

import torch
from torch import Tensor

from consensus_opt.optimizer.views import Workers
from consensus_opt.transports.tensors import clear_unless, norms

_SMALL = 8192


class BadSteps:
    """The gradients of one optimizer on this rank.

    Attributes:
        is_due: Whether all ranks are about to skip a step.
        is_alert: Whether no step was healthy on all ranks since the last bad one, or the start.
        has_shown: Whether the gradients hold the NaN for that.
        dropped: The steps that the script has skipped without a call of ``step()``.
    """

    def __init__(self, workers: Workers) -> None:
        self.is_due = False
        self.is_alert = True
        self.has_shown = False
        self.dropped = 0
        self._workers = workers
        self._is_healthy: Tensor | bool = True  # since the last message
        self._passes = 0  # the backward passes since the last step
        self._usual_passes = 1

    def _gradients(self) -> list[Tensor]:
        return self._workers.keeper.route.gradients(self._workers.engine.parameters())

    def _are_finite(self, gradients: list[Tensor]) -> Tensor:
        """Judge them by their norm as scripts do, which may overflow where no value does."""
        with torch.no_grad():
            norm: Tensor = torch.linalg.vector_norm(norms(_in_fewer_tensors(gradients)))
        return norm < math.inf  # unlike isfinite(), this is one kernel

    def before_backward(self) -> None:
        """Find out whether the script has skipped the step, or is still accumulating for it."""
        if not self.has_shown or self._passes < self._usual_passes:
            return
        gradients = self._gradients()
        if not gradients or self._are_finite(gradients):
            self.dropped += 1
            self._end_skip()

    def after_backward(self) -> None:
        """Hide a bad gradient from the script, or show one to the scripts of all ranks."""
        self._passes += 1
        if not self.is_due:
            self.clear(is_reported=True)
            return
        for gradient in self._gradients():
            gradient.detach().fill_(torch.nan)
            self.has_shown |= gradient.numel() > 0

    def clear(self, is_reported: bool) -> None:
        """Replace the gradients by zeros unless all are finite."""
        gradients = self._gradients()
        if not gradients:
            return
        are_finite = self._are_finite(gradients)
        clear_unless(are_finite, gradients)
        self._workers.keeper.route.after_clearing()
        if is_reported:
            self._is_healthy = are_finite & self._is_healthy

    @property
    def has_seen_backward(self) -> bool:
        """Whether the gradients of the coming step have been checked."""
        return self._passes > 0

    def skip_update(self) -> bool:
        """Leave out the coming update; tell whether the engine's own loss scaler learns of it."""
        if self._workers.keeper.route.skip_update():
            return True
        self.clear(is_reported=False)
        self.has_shown = False  # the backward pass of a closure is no sign of a skip
        self._workers.skips_update = True
        return False

    def after_step(self, ends_skip: bool) -> None:
        if ends_skip:
            self.clear(is_reported=False)
            self._end_skip()
        else:
            self._usual_passes = max(1, self._passes)
            self._passes = 0

    def _end_skip(self) -> None:
        self.is_due = False
        self.has_shown = False
        self._passes = 0

    def take_report(self) -> Tensor | int:
        """Return whether this rank has had a bad gradient since the last call."""
        is_healthy = self._is_healthy
        self._is_healthy = True
        return ~is_healthy if isinstance(is_healthy, Tensor) else 0


def _in_fewer_tensors(gradients: list[Tensor]) -> list[Tensor]:
    """Join the vectors: on a CPU the norm of each would take longer than to copy it."""
    vectors: list[Tensor] = []
    others: list[Tensor] = []
    for each in gradients:
        is_small = each.ndim == 1 and each.is_cpu and each.numel() <= _SMALL
        (vectors if is_small else others).append(each)
    return [*others, torch.cat(vectors)] if vectors else others
