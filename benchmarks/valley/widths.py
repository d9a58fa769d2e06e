"""Other rules for DPPF's radius, to compare the package's own with.

The package pushes all parameters together, to a multiple of their drift. Here each tensor is pushed
by itself, or gains and biases are not pushed at all, or the radius follows the norm, or the loss.
Pull and timing are those of `dppf()`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from consensus_opt.methods.drift import Drift


class Width:
    """Makes the rounds of simulated workers that have none of their own.

    Args:
        simulation: The workers.
        period: Steps between rounds.
        rule: "each tensor", "no gains or biases", "norm" or "loss".
        factor: The radius in units of the drift; as a part of the norm; or the part by which the
            training loss of the workers is above that of their mean.
    """

    def __init__(self, simulation: Any, period: int, rule: str, factor: float) -> None:
        self._simulation, self._period = simulation, period
        self._rule, self._factor = rule, factor
        shapes = [parameter.shape for parameter in simulation.model.parameters()]
        places = torch.arange(simulation.flat.shape[1]).split([shape.numel() for shape in shapes])
        groups = list(places)
        if rule != "each tensor":
            some = rule == "no gains or biases"
            pairs = zip(places, shapes, strict=True)
            groups = [torch.cat([place for place, s in pairs if len(s) > 1 or not some])]
        self._groups, self._drifts = groups, [Drift()] * len(groups)
        self._seen = deque[tuple[float, float, float]](maxlen=20)

    @torch.no_grad()
    def after_step(self, before: Tensor, losses: Tensor) -> None:
        """Make a round if one is due.

        Args:
            before: The workers' parameters before the step, where gradients and losses are from.
            losses: Their training losses.
        """
        optimizer, x = self._simulation.optimizer, self._simulation.flat
        if optimizer.clock % self._period:
            return
        settled = (1 - math.cos(math.pi * optimizer.clock / optimizer.total_steps)) / 2
        pull = 1 - 0.9 * settled
        gaps = x - x.mean(0)
        before = before - before.mean(0)
        rise = (x.grad * before).sum().item() / 2  # of the loss, from the mean to the workers
        self._seen.append((losses.sum().item(), rise, before.square().sum().item()))
        radii = list(self._radii(x))
        x -= pull * gaps
        for i, (group, radius) in enumerate(zip(self._groups, radii, strict=True)):
            directions = torch.nn.functional.normalize(gaps[:, group])
            x[:, group] += pull * settled * radius * directions
            self._drifts[i] = self._drifts[i]._replace(rows=x[:, group].double().numpy())

    def _radii(self, x: Tensor) -> Iterator[float]:
        norm = x.mean(0).norm().item()
        for i, group in enumerate(self._groups):
            rows = x[:, group].double().numpy()
            self._drifts[i] = drift = self._drifts[i].measured(rows, rows)
            if self._rule == "norm":
                yield self._factor * norm
            elif self._rule == "loss":
                loss, rise, squared = map(sum, zip(*self._seen, strict=True))
                wanted = self._factor * loss * squared / max(rise, 1e-12)
                yield min(math.sqrt(wanted / len(x)), norm / 2)
            else:
                yield self._factor * drift.largest
