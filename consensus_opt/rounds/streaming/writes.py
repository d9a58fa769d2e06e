"""Finds parameters that the script has written between two steps, also through ``.data``.

The round in flight must not land on them. Their norms are compared where they lie, so that a GPU
need not be waited for. Routine writes, as by clipping after every step, do not count.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.methods.tuning import ROUTINE_WRITES, WRITE_DECAY
from consensus_opt.rounds.context import Participants
from consensus_opt.transports.tensors import norms, probes

_AFTER_LOAD = 1e-5
"""The relative tolerance for saved norms: another processor may have summed them."""


class Writes(NamedTuple):
    """The state of the search.

    Attributes:
        norms: Of the parameters' probes, as the last step has left them.
        source: Those parameters; None after a load.
        recent: For each probe, a decaying count of its writes.
        is_new: Whether the last search has found a write that is not routine.
        is_pending: Whether there was such a write that no applied round has told all ranks of.
    """

    norms: Tensor | None = None
    source: Participants | None = None
    recent: Tensor | None = None
    is_new: Tensor | None = None
    is_pending: Tensor | None = None

    def noted(self, parameters: Participants) -> Writes:
        """Return the state with the current values as those to compare with."""
        found = norms(parameters.probes) if parameters.probes else None
        return self._replace(norms=found, source=parameters, is_new=None)

    def compared(self, parameters: Participants, is_first: bool) -> Writes:
        """Return the state after a search; a write after the first step is taken to be routine."""
        source = self.source or parameters
        views = parameters.probes if source is parameters else probes(source.named.values())
        if self.norms is None or len(views) != len(self.norms):
            return self
        now = norms(views)
        changed = torch.ne(now, self.norms.to(now), out=torch.empty_like(now))
        if self.source is None:
            changed *= ~now.isclose(self.norms.to(now), rtol=_AFTER_LOAD, atol=0.0)
        recent = self.recent
        if recent is None or recent.shape != now.shape:
            recent = changed * (is_first / (1 - WRITE_DECAY))
        # Clipping may reach one more tensor at any time. So the written ones vote; new wins a tie.
        is_new = changed @ (ROUTINE_WRITES - recent.to(now)).sign_().add_(1e-3) > 0
        recent = torch.add(changed, recent.to(now), alpha=WRITE_DECAY)
        if is_new.is_cpu and not is_new:
            return Writes(recent=recent, is_pending=self.is_pending)
        is_pending = is_new if self.is_pending is None else is_new | self.is_pending.to(now.device)
        return Writes(recent=recent, is_new=is_new, is_pending=is_pending)

    def shows_finite(self, parameters: Participants) -> bool:
        """Tell whether norms on the host, just noted, spare a search for NaN."""
        found = self.norms if self.source is parameters else None
        return found is not None and found.is_cpu and bool(found.isfinite().all())

    def saved(self) -> dict[str, Any]:
        """Return the state in plain types."""
        held = {"norms": self.norms, "recent": self.recent, "is_pending": self.is_pending}
        return {name: each.tolist() for name, each in held.items() if each is not None}

    @classmethod
    def loaded(cls, saved: dict[str, Any]) -> Writes:
        """Invert :meth:`saved`."""
        held: dict[str, Any] = {
            name: torch.as_tensor(np.array(values), device="cpu") for name, values in saved.items()
        }
        return cls(**held)
