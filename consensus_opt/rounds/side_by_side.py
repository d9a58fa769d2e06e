"""Counts the steps of a job that has several optimizers, as Muon and AdamW or those of a GAN."""

import threading
from typing import Any, Self

_LATEST = threading.local()


def begin_anew() -> None:
    """Let no later optimizer join the earlier ones, of which a new worker would know nothing."""
    vars(_LATEST).clear()


class SideBySide:
    """Optimizers with the same settings that have begun in the same step.

    It holds none of them, because each rank collects its garbage at other times.

    Attributes:
        steps: Those of the job. One ends when an optimizer steps again.
    """

    def __init__(self, settings: object) -> None:
        self.steps = 0
        self._settings = settings
        self._have_stepped: set[int] = set()

    @classmethod
    def to_join(cls, settings: object, *arguments: Any) -> Self:
        """Return those that have just begun in this thread with the same settings, or new ones."""
        found: Self | None = getattr(_LATEST, cls.__name__, None)
        if found is None or found.steps > 1 or found._settings != settings:
            found = cls(settings, *arguments)
            setattr(_LATEST, cls.__name__, found)
        return found

    def count(self, number: int) -> bool:
        """Count a step of the optimizer with this number; tell whether one of the job has ended."""
        has_ended = number in self._have_stepped or not self.steps
        if has_ended:
            self.steps += 1
            self._have_stepped.clear()
        self._have_stepped.add(number)
        return has_ended
