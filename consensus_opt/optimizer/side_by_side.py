"""Lets the optimizers of one job, as Muon and AdamW or those of a GAN, fall back in one step."""

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.risks import Risk
from consensus_opt.rounds.side_by_side import SideBySide


class _Group(SideBySide):
    size = 0
    found = Risk.NONE
    due = Risk.NONE
    is_announced = False


class Member:
    """One optimizer's part in its group; make it in the first step."""

    def __init__(self, context: Context) -> None:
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
