"""Detects weights that a script loads into the model without the optimizer's state.

Method state from the old weights would corrupt the loaded ones, so it is reset. That
is decided at the next step: a script may load other weights to evaluate them, and then load its own
again, which must change nothing.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.transports.tensors import checksum


class Loads:
    """Tracks ``load_state_dict`` calls on a model and its modules from one step to the next.

    Args:
        optimizer: The ``ConsensusOptimizer``, whose hooks keep this object alive.
        model: What it trains.
    """

    def __init__(self, optimizer: Any, model: Any) -> None:
        self._seam = optimizer.workers.engine
        self._mean_model = optimizer.mean_model
        self._weights: list[int] | None = None  # checksums from before the first load
        self._has_state = False
        self._loaded_at = -1
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
                module.register_load_state_dict_pre_hook(_Hook(self.note))
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_load_state_dict_post_hook(lambda _: setattr(self, "_has_state", True))

    def note(self) -> None:
        """Remember the weights before the first load since a step."""
        if self._weights is None and self._mean_model.in_place is None:
            self._weights = self._checksums()

    def clear(self) -> None:
        """Treat the current weights as those that the method's state belongs to."""
        self._weights = None
        self._has_state = False

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if self._mean_model.in_place is not None:
            return
        if self._changed() and not self._has_state:
            clock = optimizer.clock
            # Clipping by load_state_dict in every step must not keep a part from being averaged.
            is_repeated = self._loaded_at >= 0 and clock - self._loaded_at <= _cycle(optimizer)
            if not (is_repeated and optimizer.method.adds_differences):
                optimizer.reset_memory()
            self._loaded_at = clock
        self.clear()

    def _changed(self) -> bool:
        return self._weights is not None and self._weights != self._checksums()

    def _checksums(self) -> list[int]:
        return checksums(self._seam.weights() or self._seam.parameters())


def _cycle(optimizer: Any) -> int:
    """Return the steps in which each part is averaged once, at the share that is sent now."""
    method: Method = optimizer.method
    size = method.steering.size(optimizer.workers.steering, method.cycle) if method.steering else 1
    return math.ceil(method.cycle / size)


class _Hook:
    """Calls a method while its object lives; in a copied or pickled model it does nothing."""

    __slots__ = ("_method",)  # torch copies a hook's __dict__

    def __init__(self, method: Callable[[], None]) -> None:
        self._method = weakref.WeakMethod(method)

    def __call__(self, *_: Any) -> None:
        if (method := self._method()) is not None:
            method()

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (str.format, "")


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return a checksum of this rank's shard of each tensor that trains."""
    held = (getattr(each, "ds_tensor", each) for each in tensors if each.requires_grad)
    return [int(checksum(each.detach())) for each in held if each.numel()]
