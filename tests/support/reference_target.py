"""Xi_max, the third target of Kong et al.: a fraction of what an uncontrolled run reaches.

A target is any value with ``at()`` and ``uses_gradients``: this one is written as a user would.
"""

import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from consensus_opt import RoundRecord
from consensus_opt.errors import not_negative
from consensus_opt.methods.consensus_distance import Distance


@dataclass(frozen=True)
class OfReference:
    """A fraction of the largest distance that a recorded run reached in the same phase.

    Attributes:
        fraction: For example 1/2, 1/4, 1/8.
        phases: ``(start, end, Xi_max)`` with fractions of training; see :class:`Recorder`.

    Raises:
        ValueError: If the fraction is negative.
    """

    fraction: float
    phases: tuple[tuple[float, float, float], ...]
    uses_gradients = False

    def __post_init__(self) -> None:
        example = "OfReference.load(0.5, 'reference.json')"
        number = not_negative(self.fraction, "the fraction of Xi_max", example)
        object.__setattr__(self, "fraction", number)

    @classmethod
    def load(cls, fraction: float, path: str | Path) -> OfReference:
        """Read the file that a :class:`Recorder` wrote; give all ranks the same file."""
        phases = json.loads(Path(path).read_text(encoding="utf-8"))["phases"]
        known = [phase for phase in phases if phase["largest"] is not None]
        return cls(fraction, tuple((p["start"], p["end"], p["largest"]) for p in known))

    def at(
        self, step: int, total: int | None, measured: Distance, memory: dict[str, float]
    ) -> float:
        """Return the fraction of this phase's Xi_max; no limit where none was recorded."""
        progress = 0.0 if total is None else step / total
        for start, end, largest in self.phases:
            if start < progress <= end:
                return self.fraction * largest
        return math.inf


class Recorder:
    """A telemetry sink that writes the largest distance of each phase, for ``OfReference``.

    Use it on one rank of an uncontrolled run that measures, all the time:
    ``consensus_control("ring", target=math.inf, during=(0.0, 1.0))``. A phase in which nothing was
    measured has no limit.

    Args:
        path: The JSON file, rewritten at each measurement.
        total_steps: Number of steps of training.
        bounds: Rising fractions of training at which phases end.
    """

    def __init__(
        self,
        path: str | Path,
        total_steps: int,
        bounds: tuple[float, ...] = (0.5, 0.75, 1.0),
    ) -> None:
        self._path, self._total = Path(path), total_steps
        starts = (0.0, *bounds[:-1])
        self._phases: list[dict[str, Any]] = [
            {"start": start, "end": end, "largest": None}
            for start, end in zip(starts, bounds, strict=True)
        ]

    def __call__(self, record: RoundRecord) -> None:
        """Take one round into account."""
        if record.distance is None:
            return
        progress = record.step / self._total
        for phase in self._phases:
            if phase["start"] < progress <= phase["end"]:
                phase["largest"] = max(phase["largest"] or 0.0, record.distance)
        self._path.write_text(json.dumps({"phases": self._phases}), encoding="utf-8")
