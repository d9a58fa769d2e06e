"""Who is calling: the call stack tells what an engine does not."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType


def find_caller(matches: Callable[[FrameType], bool]) -> FrameType | None:
    """Return the innermost caller that matches: some libraries do not say why they call a step."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and not matches(frame):
        frame = frame.f_back
    return frame
