"""Detects weights that a script loads into the model without the optimizer's state.

Method state from the old weights would corrupt the loaded ones, so it is reset. That
is decided at the next step: a script may load other weights to evaluate them, and then load its own
again, which must change nothing.
"""

import math
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import WeakHook
from consensus_opt.rounds.streaming.writes import is_routine_load


class Loads:
    """Tracks ``load_state_dict`` calls on a model and its modules from one step to the next.

    The optimizer's hooks keep this object alive.
    """

    def __init__(self, optimizer: Any, model: Any) -> None:
        self._workers: Workers = optimizer.workers
        self._engine = self._workers.engine
        self._mean_model: MeanModel = optimizer.mean_model
        self._weights: list[int] | None = None  # checksums from before the first load
        self._has_state = False
        self._loaded_at = -math.inf
        self._hooks = ExitStack()
        keep = self._hooks.enter_context
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
                keep(module.register_load_state_dict_pre_hook(WeakHook(self.note)))
        keep(optimizer.register_step_pre_hook(self._before_step))
        keep(optimizer.register_load_state_dict_post_hook(self._note_state))

    def remove(self) -> None:
        self._hooks.close()

    def _note_state(self, _: object) -> None:
        self._has_state = True

    def note(self, *_: object) -> None:
        """Before the first load since a step, remember the checksums of the weights."""
        if self._weights is None and self._mean_model.in_place is None:
            self._weights = self._checksums()

    def clear(self) -> None:
        """Treat the current weights as those that the method's state belongs to."""
        self._weights = None
        self._has_state = False

    def _before_step(self, *_: object) -> None:
        if self._mean_model.in_place is not None:
            return
        if self._changed() and not self._has_state:
            if not self._is_routine():
                self._workers.own.reset_memory()
            self._loaded_at = self._workers.state.clock
        self.clear()

    def _is_routine(self) -> bool:
        """Tell whether the script loads so often that resets would keep a streamed method idle."""
        rounds = self._workers.rounds
        if rounds is None:
            return False
        steps = rounds.state.clock - self._loaded_at
        return is_routine_load(rounds.context.method, rounds.state.steering, steps)

    def _changed(self) -> bool:
        return self._weights is not None and self._weights != self._checksums()

    def _checksums(self) -> list[int]:
        weights = self._engine.weights() or self._engine.parameters()
        return checksums(weights, self._mean_model.set_aside())


def checksums(tensors: Iterable[Tensor], own: Mapping[int, Tensor] | None = None) -> list[int]:
    """Return a checksum of this rank's shard of each trained tensor.

    If ``own`` has a copy under the ``id`` of a shard, the copy is read instead.
    """
    held = (getattr(tensor, "ds_tensor", tensor) for tensor in tensors if tensor.requires_grad)
    values = ((own or {}).get(id(shard), shard) for shard in held)
    return [int(checksum(value.detach())) for value in values if value.numel()]
