"""Lets several optimizers of a job fall back on identical workers in the same step.

Examples are Muon beside AdamW, and the two optimizers of a GAN.
"""

import threading

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.monitoring.risks import Risk

_LATEST = threading.local()


def begin_anew() -> None:
    """Keep later optimizers out of the present group, which a new worker would know nothing of."""
    vars(_LATEST).clear()


class _Group:
    """Optimizers with the same settings that have begun in the same step.

    The group holds no reference to them, because ranks collect their garbage at different times.

    Attributes:
        steps: The steps of the job. A new step begins when any optimizer steps a second time.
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
        """Return this thread's latest group, if it is new and has these settings, or a new one."""
        found: _Group | None = getattr(_LATEST, "group", None)
        if found is None or found.steps > 1 or found._settings != settings:
            found = _LATEST.group = cls(settings)
        return found

    def count(self, number: int) -> bool:
        """Count a step of the optimizer with this number; tell whether a new job step has begun."""
        has_ended = number in self._have_stepped or not self.steps
        if has_ended:
            self.steps += 1
            self._have_stepped.clear()
        self._have_stepped.add(number)
        return has_ended


class Member:
    """An optimizer's place in its group. Construct it in the optimizer's first step."""

    def __init__(self, context: RoundContext) -> None:
        across = context.transport.levels()[-1]
        job_ranks = getattr(across, "job_ranks", ())[: across.size]
        ranks = across.size, across.batch, list(job_ranks), context.shards.size
        self._group = group = _Group.to_join(ranks)
        self._number = group.size
        group.size += 1
        # An optimizer that is still in use will report its risk again.
        group.found = Risk.NONE

    def note_step(self, agreed: Risk) -> Risk:
        """Count a step, and return the risk for which this optimizer has to fall back after it.

        A risk that a later optimizer finds takes effect in the next step, in which the earlier
        optimizers can follow. So does any risk of the first step, because only after that step is
        the group complete.
        """
        group = self._group
        group.found = max(group.found, agreed)
        if group.count(self._number) and group.steps > 1:
            group.due = group.found
        return group.due

    def is_first_to_announce(self) -> bool:
        """Return True for only one member of the group, which then logs the reason for all."""
        is_first = not self._group.is_announced
        self._group.is_announced = True
        return is_first
