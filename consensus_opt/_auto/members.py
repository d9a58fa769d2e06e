"""What the optimizers that train side by side have in common: their steps, and one choice.

Optimizers that begin in the same step, as Muon and AdamW or those of a GAN, count as one job.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt._auto.climb import Climb
from consensus_opt._auto.ladder import Rung
from consensus_opt._auto.window import Window
from consensus_opt.methods import Method
from consensus_opt.rounds.monitoring import _data_skew
from consensus_opt.rounds.step_timer import Stopwatch

_ABSENCE = 4
"""An optimizer that has taken no step in so many of another's no longer counts."""


class Member(NamedTuple):
    """What is known of one optimizer, from its latest step."""

    kind: str
    risk: str
    has_matrices: bool
    params: int = 0
    is_examining: bool = False
    step: int = 0


class Members:
    """It holds none of the optimizers, because each rank collects its garbage at other times.

    Attributes:
        steps: Those of the job. One ends when an optimizer steps again.
        window_start: The step after which the present window has begun.
        surveyed: The number of members at the latest survey.
        copies: The most fp32 copies of the model that a rung has added to the memory so far.
        is_announced: Whether the log has the times of the present rung.
    """

    def __init__(self, settings: object, climb: Climb) -> None:
        self.settings = settings
        self.climb = climb
        self.all: list[Member] = []
        self.steps = 0
        self.stopwatch = Stopwatch()
        self.window = Window()
        self.window_start = 1
        self.sketches: deque[Tensor] = deque(maxlen=_data_skew.STEPS)
        self.surveys = 0
        self.surveyed = 0
        self.rungs: list[Rung] = []
        self.choice: Method | None = None
        self.copies = 0.0
        self.is_announced = False
        self._sketch: Tensor | None = None
        self._have_stepped: set[int] = set()

    @classmethod
    def to_join(cls, settings: object, is_resumed: bool) -> Members:
        """Return those that have just begun in this thread with the same settings, or new ones."""
        found = _THREAD.latest
        if found is None or found.steps > 1 or found.settings != settings:
            found = _THREAD.latest = cls(settings, Climb(is_resumed))
        return found

    @property
    def active(self) -> list[Member]:
        latest = max(each.step for each in self.all)
        return [each for each in self.all if latest - each.step <= _ABSENCE]

    def note_step(self, number: int, sketch: Tensor | None, device: torch.device) -> None:
        """Count a step of the member with this number, given the sketch of its gradients."""
        if sketch is not None:
            self._sketch = sketch if self._sketch is None else sketch + self._sketch.to(sketch)
        if number in self._have_stepped or not self.steps:
            self.steps += 1
            self.stopwatch.lap(self.steps, device)
            self.window.add(self.stopwatch.take())
            if self._sketch is not None:
                self.sketches.append(self._sketch)
            self._sketch = None
            self._have_stepped.clear()
        self._have_stepped.add(number)


class _Thread(threading.local):
    latest: Members | None = None


_THREAD = _Thread()
