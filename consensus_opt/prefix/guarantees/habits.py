"""Decides which reads of the model get the workers' mean, which takes a message.

Each place in the script counts by itself. So a save gets the mean beside a teacher, and what one
rank logs cannot make it decide otherwise than the rest in an evaluation that all of them run.
"""

import math
import sys
import traceback
from collections import defaultdict

from consensus_opt.methods import Method
from consensus_opt.prefix.guarantees.writes import COPIES_IN, Call, Weight

_HABIT = 3
"""So many reads of the whole model in successive steps are a habit, and so are so many writes."""
_WRITE_PAUSE = 16
"""After a pause of more steps, a write to a weight is a new one."""
_READ_PAUSE, _READ_PAUSE_ON_FAR_LINKS = 32, 1024
"""A place that uses single weights gets a message only after a pause of so many steps."""
_COPIES_OUT = {
    *("clone", "copy_", "to", "cpu", "numpy", "float", "half", "bfloat16"),
    *("__deepcopy__", "__reduce_ex__"),
}
"""With these a script takes a snapshot of the whole model, weight by weight."""


class Habits:
    """The latest steps after which each stack of calls has read, and each weight was written.

    Attributes:
        step: The latest step, which ``method`` has taken.
        keeps_replacing: Whether the script habitually replaces weights that it has read.
    """

    def __init__(self, method: Method) -> None:
        self.method = method
        self.step = 0
        self.keeps_replacing = False
        self._reads = defaultdict[int, list[int]](list)
        self._writes: dict[tuple[int, str], tuple[int, int]] = {}  # last step, and their number
        self._new_write_at = -math.inf
        self._has_replaced = False  # as ReLoRA does, which loses whatever its reads lack

    def note_writes(self, weight: Weight, names: set[str]) -> None:
        """Take note of the functions that have written a weight since the latest step."""
        for name in names:
            last, length = self._writes.get((id(weight.tensor), name), (0, 0))
            length = length + 1 if self.step - last <= _WRITE_PAUSE else 1
            self._writes[id(weight.tensor), name] = self.step, length
            replaces = name in COPIES_IN and weight.is_replaced and weight.is_read
            self._has_replaced |= replaces
            self.keeps_replacing |= replaces and length >= _HABIT
            if length < _HABIT or replaces:
                self._new_write_at = self.step

    def wants_mean(self, call: Call | None, age: int) -> bool:
        """Take note of a call, or of a read of all weights; the answer holds until the next step.

        Without a message it would get values that lack the writes of the last ``age`` steps.
        """
        stack = traceback.walk_stack(sys._getframe())
        steps = self._reads[hash(tuple((id(frame.f_code), line) for frame, line in stack))]
        if self.step not in steps:
            steps[:] = [self.step, *steps[: _HABIT - 1]]
        if self.step - self._new_write_at <= age:
            return True
        if call is None or call.name in _COPIES_OUT or self._has_replaced:
            return len(steps) < _HABIT or self.step - steps[-1] >= _HABIT
        pause = _READ_PAUSE_ON_FAR_LINKS if self.method.is_for_far_links else _READ_PAUSE
        return len(steps) == 1 or self.step - steps[1] >= pause
