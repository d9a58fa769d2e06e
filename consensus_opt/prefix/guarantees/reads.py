"""Decides which reads of the model get the workers' mean, which takes a message.

Each place in the script counts by itself. So a save gets the mean beside a teacher, and what one
rank logs cannot make it decide otherwise than the rest in an evaluation that all of them run.
"""

from __future__ import annotations

import sys
import traceback
from collections import defaultdict

from consensus_opt.methods import Method

_ROUTINE = 3
"""A place that reads the whole model in this many steps in a row has to do without a message."""
_PAUSE, _PAUSE_ON_FAR_LINKS = 32, 1024
"""One that uses single weights gets one only after a pause of so many steps."""


class Reads:
    """Remembers the latest steps after which each stack of calls has read the model."""

    def __init__(self) -> None:
        self._steps = defaultdict[int, list[int]](list)

    def wants_mean(self, step: int, is_whole_read: bool, method: Method) -> bool:
        """Take note of the caller's read; its answer stays the same until the next step."""
        stack = traceback.walk_stack(sys._getframe())
        steps = self._steps[hash(tuple((id(frame.f_code), line) for frame, line in stack))]
        if step not in steps:
            steps[:] = [step, *steps[: _ROUTINE - 1]]
        if is_whole_read:
            return len(steps) < _ROUTINE or step - steps[-1] >= _ROUTINE
        pause = _PAUSE_ON_FAR_LINKS if method.is_for_far_links else _PAUSE
        return len(steps) == 1 or step - steps[1] >= pause
