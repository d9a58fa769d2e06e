"""Gives all ranks the same ``get_global_grad_norm()``, which a script reads after the step.

If the workers meet in every step and the round trip is negligible, it is that very step's norm. Its
message then leaves before the round does. Otherwise it comes late, as all other norms do.
"""

import math
import time
from functools import cache
from itertools import count
from typing import Any

import torch

from consensus_opt.patching import wrap
from consensus_opt.prefix.guarantees.channel import Message
from consensus_opt.prefix.guarantees.norms import NORMS, in_type_of, root_mean_square
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_NEAR_SECONDS, _TRIES = 0.002, 32
_KEYS = count(-1, -1)


class EngineNorm:
    """Follows the steps of one engine, whose methods keep it alive."""

    def __init__(self, engine: Any, optimizer: Any) -> None:
        self._engine = engine
        self._optimizer = optimizer
        self._key = next(_KEYS)
        self._is_near = cache(_is_near)
        self._latest: Any = None
        self._message: Message | None = None
        wrap(engine, "_take_model_step", self._step)
        wrap(engine, "get_global_grad_norm", self._get)

    def _step(self, original: Any, /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        own = self._engine._global_grad_norm
        if own is None or getattr(self._engine.optimizer, "overflow", False):
            return
        self._get()
        supervisor = next((s for s in NORMS.active() if s.optimizer is self._optimizer), None)
        method = self._optimizer.method
        meets = method.round_trip == 1 == getattr(method.timing, "period", 1)
        if supervisor and meets and self._is_near(supervisor.channel):
            bits = torch.as_tensor(own).float().view(torch.int32)
            self._message = supervisor.channel.start_gather([bits])
            self._latest = own
        else:
            self._latest = NORMS.common(self._key, own, supervisor, may_wait=True)

    def _get(self, _: Any = None) -> Any:
        if self._message is not None:
            norms = self._message().flatten().int().view(torch.float32).tolist()
            self._latest = in_type_of(self._latest, root_mean_square(norms))
            self._message = None
        return self._latest


def _is_near(channel: Any) -> bool:
    """Time the round trip, which two exchanges in a row take at least; collective."""
    times = [-math.inf, -math.inf]
    for _ in range(_TRIES):
        times.append(time.perf_counter())
        if gather_numbers(channel.transport, [times[-1] - times[-3] < _NEAR_SECONDS]).any():
            return True
    return False
