"""Finds parameters that the script has written between two steps, also through ``.data``.

The round in flight must not land on them. Their checksums are compared where they lie, so that a
GPU need not be waited for. Routine writes, as by clipping after every step, do not count.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.methods import tuning
from consensus_opt.rounds.context import Participants
from consensus_opt.rounds.probes import Probes
from consensus_opt.transports.tensors import start_copy_to_device


class Writes(NamedTuple):
    """The state of the search.

    Attributes:
        sums: Of the parameters' probes, as the last step has left them.
        source: Those parameters; None after a load.
        weights: Two rows: the size of each probe, and the decay of its count.
        recent: For each probe, a decaying count of its writes.
        is_new: Whether the last search has found a write that is not routine.
        is_pending: Whether there was such a write that no applied round has told all ranks of.
    """

    sums: Tensor | None = None
    source: Participants | None = None
    weights: Tensor | None = None
    recent: Tensor | None = None
    is_new: Tensor | None = None
    is_pending: Tensor | None = None

    def noted(self, parameters: Participants) -> Writes:
        """Return the state with the current values as those to compare with."""
        if not (views := parameters.probes.views):
            return Writes()
        sums = parameters.probes.checksums()
        weights = self.weights if self.source is parameters else _weights(views, sums.device)
        return self._replace(sums=sums, source=parameters, weights=weights, is_new=None)

    def compared(self, parameters: Participants, is_first: bool) -> Writes:
        """Search; a write after the first step with this set of parameters counts as routine."""
        probes = parameters.probes
        if self.source is not parameters:  # after a load, or tensors may have new memory
            probes = Probes((self.source or parameters).named.values())
        if self.sums is None or len(probes.views) != len(self.sums):
            return self
        now = probes.checksums()
        weights = _weights(probes.views, now.device) if self.weights is None else self.weights
        sizes, decay = weights.to(now.device)
        changed = torch.ne(now, self.sums.to(now), out=torch.empty_like(sizes))
        if self.recent is None or self.recent.shape != now.shape:
            recent = changed * (is_first or self.recent is not None) / (1 - decay)
        else:
            recent = self.recent.to(sizes)
        # Clipping may reach one more tensor at any time. So the written ones vote; new wins a tie.
        is_new = changed @ sizes.copysign(tuning.ROUTINE_WRITES - recent).add_(0.5) > 0
        state = self._replace(sums=None, recent=changed.addcmul_(recent, decay))
        if is_new.is_cpu and not is_new:
            return state
        is_pending = is_new if self.is_pending is None else is_new | self.is_pending.to(now.device)
        return state._replace(is_new=is_new, is_pending=is_pending)

    def saved(self) -> dict[str, Any]:
        """Return the state in plain types."""
        held = {"sums": self.sums, "recent": self.recent, "is_pending": self.is_pending}
        return {name: each.tolist() for name, each in held.items() if each is not None}

    @classmethod
    def loaded(cls, saved: dict[str, Any]) -> Writes:
        """Invert :meth:`saved`."""
        held: dict[str, Any] = {
            name: torch.as_tensor(np.array(values), device="cpu") for name, values in saved.items()
        }
        return cls(**held)


def _weights(views: Sequence[Tensor], device: torch.device) -> Tensor:
    """A small tensor's writes are routine sooner: they are not worth a broadcast of the model."""
    sizes = torch.tensor([view.numel() for view in views], dtype=torch.float32, device="cpu")
    is_small = sizes < tuning.SMALL_TENSOR * sizes.sum()
    decay = torch.where(is_small, tuning.SMALL_WRITE_DECAY, tuning.WRITE_DECAY)
    return start_copy_to_device(torch.stack([sizes, decay.to(sizes)]).numpy(), device)
