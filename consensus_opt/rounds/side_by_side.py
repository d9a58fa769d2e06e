"""Counts the steps of a job that has several optimizers, as Muon and AdamW or those of a GAN."""

import threading

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.monitoring.risks import Risk

_LATEST = threading.local()


def begin_anew() -> None:
    """Let no later optimizer join the earlier ones, of which a new worker would know nothing."""
    vars(_LATEST).clear()


class _Group:
    """Optimizers with the same settings that have begun in the same step.

    It holds none of them, because each rank collects its garbage at other times.

    Attributes:
        steps: Those of the job. One ends when an optimizer steps again.
    """

    size = 0
    found = Risk.NONE
    due = Risk.NONE
    is_announced = False

    def __init__(self, settings: object) -> None:
        self.steps = 0
        self._settings = settings
        self._have_stepped: set[int] = set()

    @classmethod
    def to_join(cls, settings: object) -> _Group:
        """Return those that have just begun in this thread with the same settings, or new ones."""
        found: _Group | None = getattr(_LATEST, "group", None)
        if found is None or found.steps > 1 or found._settings != settings:
            found = _LATEST.group = cls(settings)
        return found

    def count(self, number: int) -> bool:
        """Count a step of the optimizer with this number; tell whether one of the job has ended."""
        has_ended = number in self._have_stepped or not self.steps
        if has_ended:
            self.steps += 1
            self._have_stepped.clear()
        self._have_stepped.add(number)
        return has_ended


class Member:
    """Lets an optimizer fall back in one step with its group; make it in the first step."""

    def __init__(self, context: RoundContext) -> None:
        across = context.transport.levels()[-1]
        job_ranks = getattr(across, "job_ranks", ())[: across.size]
        ranks = across.size, across.batch, list(job_ranks), context.shards.size
        self._group = group = _Group.to_join(ranks)
        self._number = group.size
        group.size += 1
        group.found = Risk.NONE  # an optimizer that is still in use will name it again

    def note_step(self, agreed: Risk) -> Risk:
        """Count a step, and return the risk for which this optimizer has to fall back after it.

        What a later optimizer has found waits for the next step, in which the earlier ones can
        follow. So does all that is found in the first step, after which the group is complete.
        """
        group = self._group
        group.found = max(group.found, agreed)
        if group.count(self._number) and group.steps > 1:
            group.due = group.found
        return group.due

    def is_first_to_announce(self) -> bool:
        """Return True for one member, which gives the reason for all."""
        is_first = not self._group.is_announced
        self._group.is_announced = True
        return is_first
