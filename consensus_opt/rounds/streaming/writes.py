"""Finds parameters that the script has written between two steps, also through ``.data``.

The round in flight must not land on them. Their checksums are compared where they lie, so that a
GPU need not be waited for. Four frozen rules decide what a write leads to:

- Routine writes, as by clipping after every step, do not count (``Writes.compared``).
- Other writes rebuild the reference of the compression, unless they are frequent (``are_rare``).
- So does a jump of the parameters, which finds large writes among routine ones (``with_lag``).
- Loaded weights reset the method's state, unless loads are frequent (``is_routine_load``).

A write clears a flag on the device, so that the round leaves the parameters alone. The next header
tells all ranks to rebuild the reference.

A series becomes routine after 3 writes if they are 4 steps apart, and after 24 if they are 7 apart.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods import Method
from consensus_opt.methods.steering_state import Reading, SteeringState
from consensus_opt.rounds.context import RoundParticipants
from consensus_opt.transports.tensors import start_copy_to_device
from consensus_opt.worker.searched import Searched

_DECAY = 0.9
"""Writes and jumps are remembered for about ten steps."""
_SMALL_TENSOR, _SMALL_DECAY = 0.002, 0.995
"""Writes to a tensor below this share of the model, such as a bias, are remembered for 200."""
_ROUTINE = 1.5
"""From this decaying count on, the writes to a tensor are taken as a part of its update."""
_INTERVAL = 8
"""The steps between rare writes: more than Lookahead's period, fewer than in gradual pruning."""
_BURST = 3
"""So many writes may follow the first one at shorter intervals."""
_JUMP = 3.0
"""Training never moves a worker this many times as far from the reference as it usually is."""
_MAX_JUMPS = 2
"""Further recent jumps are ignored, because no round would ever be applied otherwise."""


class Writes(NamedTuple):
    """The state of the search.

    Attributes:
        sums: The checksums of the searched views, as the last step has left them.
        source: The parameters that these views belong to; None after a load.
        weights: Two rows: the size of each view, and the decay of its count.
        recent: For each view, a decaying count of its writes.
        is_new: Whether the last search has found a write that is not routine.
        is_pending: Whether there was such a write that no applied round has told all ranks of.
        changed: For each view, 1 if the last search has found any write.
    """

    sums: Tensor | None = None
    source: RoundParticipants | None = None
    weights: Tensor | None = None
    recent: Tensor | None = None
    is_new: Tensor | None = None
    is_pending: Tensor | None = None
    changed: Tensor | None = None

    def noted(self, parameters: RoundParticipants) -> Writes:
        """Return the state with the current values as those to compare with."""
        if not (views := parameters.searched.views):
            return Writes()
        sums = parameters.searched.checksums()
        weights = self.weights if self.source is parameters else _weights(views, sums.device)
        return self._replace(sums=sums, source=parameters, weights=weights, is_new=None)

    def compared(self, parameters: RoundParticipants, is_first: bool) -> Writes:
        """Search; a write after the first step with this set of parameters counts as routine."""
        searched = parameters.searched
        if self.source is not parameters:  # after a load, or tensors may have new memory
            searched = Searched((self.source or parameters).named.values())
        if self.sums is None or len(searched.views) != len(self.sums):
            return self._replace(changed=None)
        now = searched.checksums()
        weights = _weights(searched.views, now.device) if self.weights is None else self.weights
        sizes, decay = weights.to(now.device)
        changed = torch.ne(now, self.sums.to(now), out=torch.empty_like(sizes))
        if self.recent is None or self.recent.shape != now.shape:
            recent = changed * (is_first or self.recent is not None) / (1 - decay)
        else:
            recent = self.recent.to(sizes)
        # Clipping may reach one more tensor at any time. So a write counts as new only if at least
        # half of the written values lie in tensors that are not written routinely.
        is_new = changed @ sizes.copysign(_ROUTINE - recent).add_(0.5) > 0
        state = self._replace(sums=None, changed=changed, recent=changed.addcmul(recent, decay))
        if is_new.is_cpu and not is_new:
            return state
        is_pending = is_new if self.is_pending is None else is_new | self.is_pending.to(now.device)
        return state._replace(is_new=is_new, is_pending=is_pending)

    def saved(self) -> dict[str, Any]:
        held = {"sums": self.sums, "recent": self.recent, "is_pending": self.is_pending}
        return {name: each.tolist() for name, each in held.items() if each is not None}

    @classmethod
    def loaded(cls, saved: dict[str, Any]) -> Writes:
        held: dict[str, Any] = {
            name: torch.as_tensor(np.array(values), device="cpu") for name, values in saved.items()
        }
        return cls(**held)


def _weights(views: Sequence[Tensor], device: torch.device) -> Tensor:
    """A small tensor's writes are routine sooner: they are not worth a broadcast of the model."""
    sizes = torch.tensor([view.numel() for view in views], dtype=torch.float32, device="cpu")
    is_small = sizes < _SMALL_TENSOR * sizes.sum()
    decay = torch.where(is_small, _SMALL_DECAY, _DECAY)
    return start_copy_to_device(torch.stack([sizes, decay.to(sizes)]).numpy(), device)


def interval(method: Method, part: Part) -> int:
    """Return the steps that each write costs. Control, or else a whole cycle, makes up for it."""
    is_fixed = method.steering is None or method.steering.share is not None
    cycle = math.ceil(part.total / part.size) + part.steps + 1
    return max(_INTERVAL, cycle if is_fixed else 0)


def are_rare(state: SteeringState, cost: int) -> bool:
    """Tell whether writes are rare. Frequent ones would keep parts from ever being averaged."""
    return state.write_debt < _BURST * cost


def is_routine_load(method: Method, state: SteeringState, steps: float) -> bool:
    """Tell whether a load, so many steps after the last one, comes before all parts were averaged.

    A script that clips by ``load_state_dict`` in every step would otherwise stop all averaging.
    """
    size = method.steering.size(state, method.cycle) if method.steering else 1
    return method.adds_differences and steps <= math.ceil(method.cycle / size)


def with_debt(state: SteeringState, cost: int, is_written: bool, ends_step: bool) -> SteeringState:
    """Add the cost of a write to the debt, of which each step pays one off."""
    debt = state.write_debt + cost * is_written - ends_step
    return state._replace(write_debt=min(max(0, debt), (_BURST + 1) * cost))


def with_lag(state: SteeringState, reading: Reading) -> tuple[SteeringState, bool]:
    """Also tell whether the parameters have left the reference by far more than a step explains.

    That finds large writes among frequent small ones, and those that change no norm.
    """
    recent = _DECAY * state.jumps
    before = math.inf if state.lag is None else state.lag
    usual = before + (reading.step or 0.0) + reading.distance + reading.rounding
    if reading.lag > _JUMP * usual and recent < _MAX_JUMPS:
        return state._replace(jumps=recent + 1), True
    lag = max(reading.lag, _DECAY * (state.lag or 0.0))
    return state._replace(jumps=recent, lag=lag), False
