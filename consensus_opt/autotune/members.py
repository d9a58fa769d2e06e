"""What the optimizers that train side by side have in common: their times, and one choice."""

from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.autotune.climb import Climb
from consensus_opt.autotune.ladder import Rung
from consensus_opt.autotune.window import Window
from consensus_opt.methods import Method
from consensus_opt.rounds.monitoring import data_skew
from consensus_opt.rounds.side_by_side import SideBySide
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


class Members(SideBySide):
    """The optimizers that count as one job.

    Attributes:
        window_start: The step after which the present window has begun.
        surveyed: The number of members at the latest survey.
        rungs: The ladder as of that survey.
        copies: The most fp32 copies of the model that a rung has added to the memory so far.
        is_recorded: Whether the records have the times of the present rung.
        announced: The latest method that the default log has named.
        reasons: The bandwidth and the risk for which that was chosen.
    """

    def __init__(self, settings: object, is_resumed: bool) -> None:
        super().__init__(settings)
        self.climb = Climb(is_resumed)
        self.all: list[Member] = []
        self.stopwatch = Stopwatch()
        self.window = Window()
        self.window_start = 1
        self.sketches: deque[Tensor] = deque(maxlen=data_skew.STEPS)
        self.surveys = 0
        self.surveyed = 0
        self.rungs: list[Rung] = []
        self.choice: Method | None = None
        self.copies = 0.0
        self.is_recorded = False
        self.announced: Method | None = None
        self.reasons = 0.0, ""
        self._sketch: Tensor | None = None

    @property
    def active(self) -> list[Member]:
        latest = max(each.step for each in self.all)
        return [each for each in self.all if latest - each.step <= _ABSENCE]

    def note_step(self, number: int, sketch: Tensor | None, device: torch.device) -> None:
        """Count a step of the member with this number, given the sketch of its gradients."""
        if sketch is not None:
            self._sketch = sketch if self._sketch is None else sketch + self._sketch.to(sketch)
        if self.count(number):
            self.stopwatch.lap(self.steps, device)
            self.window.add(self.stopwatch.take())
            if self._sketch is not None:
                self.sketches.append(self._sketch)
            self._sketch = None
