"""Lets the optimizers of one job, as Muon and AdamW or those of a GAN, fall back in one step."""

from __future__ import annotations

import threading

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.risks import Risk


class _Group:
    """Optimizers over the same ranks that have begun in the same step.

    It holds none of them, because each rank collects its garbage at other times.
    """

    def __init__(self, ranks: object) -> None:
        self.ranks = ranks
        self.size = 0
        self.steps = 0
        self.have_stepped: set[int] = set()
        self.found = Risk.NONE
        self.due = Risk.NONE
        self.is_announced = False


class _Thread(threading.local):
    latest: _Group | None = None


_THREAD = _Thread()


class Member:
    """One optimizer's part in its group; make it in the first step."""

    def __init__(self, context: Context) -> None:
        across = context.transport.levels()[-1]
        job_ranks = getattr(across, "job_ranks", ())[: across.size]
        ranks = across.size, across.batch, list(job_ranks), context.shards.size
        group = _THREAD.latest
        if group is None or group.steps > 1 or group.ranks != ranks:
            group = _THREAD.latest = _Group(ranks)
        self._group = group
        self._number = group.size
        group.size += 1
        group.found = Risk.NONE  # an optimizer that is still in use will name it again

    def note_step(self, agreed: Risk) -> Risk:
        """Count a step, and return the risk for which this optimizer has to fall back after it.

        A step of the job ends when an optimizer steps again. What a later one has found in it
        waits for the next step, in which the earlier ones can follow. So does all that is found in
        the first step, after which the group is complete.
        """
        group = self._group
        group.found = max(group.found, agreed)
        if self._number in group.have_stepped or not group.steps:
            group.steps += 1
            group.have_stepped.clear()
            group.due = group.found if group.steps > 1 else Risk.NONE
        group.have_stepped.add(self._number)
        return group.due

    def is_first_to_announce(self) -> bool:
        """Return True for one member, which gives the reason for all."""
        is_first = not self._group.is_announced
        self._group.is_announced = True
        return is_first
