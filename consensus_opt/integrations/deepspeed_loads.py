"""Notices weights that a script loads into the model of a DeepSpeed engine.

What a method remembers of the earlier weights would pull the loaded ones away, so it is reset. That
is decided at the next step: a script may load other weights to evaluate them, and then load its own
again, which must change nothing.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports.tensors import checksum


class LoadedWeights:
    """Follows ``load_state_dict`` of the engine's model from one step to the next."""

    def __init__(self, engine: Any, consensus: ConsensusOptimizer) -> None:
        self._consensus, self._seam = consensus, consensus.workers.engine
        self._copy_to_masters = getattr(engine.optimizer, "refresh_fp32_params", lambda: None)
        self._weights: list[int] | None = None  # checksums from before the first load
        self._masters: list[int] = []
        self._masters_follow = self._has_state = False
        for module in engine.module.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
                module.register_load_state_dict_pre_hook(_Hook(self.note))
        if hasattr(engine.optimizer, "refresh_fp32_params"):
            engine.optimizer.refresh_fp32_params = self._refresh_masters
        consensus.register_step_pre_hook(self._before_step)
        consensus.register_state_dict_pre_hook(self._before_save)
        consensus.register_load_state_dict_post_hook(lambda _: setattr(self, "_has_state", True))

    @property
    def is_noted(self) -> bool:
        """Whether weights were loaded since the last step."""
        return self._weights is not None

    def clear(self) -> None:
        """Take the present weights for those that the method's memory belongs to."""
        self._weights, self._masters_follow, self._has_state = None, False, False

    def before_mean(self) -> None:
        """Copy loaded weights to the masters, of which the mean is formed; DeepSpeed does not."""
        if self._weights is None or self._consensus.mean_model.in_place is not None:
            return
        changed = self._changed()
        self._masters_follow |= changed and self._masters == _checksums(self._seam.parameters())
        if self._masters_follow:
            self._copy_to_masters()
        if not changed:
            self.clear()
        elif self._consensus.method.delay and not self._has_state:  # the mean would apply the round
            self._consensus.reset_memory()

    def note(self) -> None:
        """Remember the weights before the first load since a step."""
        if self._weights is None and self._consensus.mean_model.in_place is None:
            self._weights = _checksums(self._seam.weights())
            self._masters = _checksums(self._seam.parameters())

    def _refresh_masters(self) -> None:
        self._copy_to_masters()
        self._seam.optimizer.written.mark()
        if self._weights is None and not self._has_state:  # written without load_state_dict
            self._consensus.reset_memory()

    def _before_save(self, *_: Any) -> None:
        if self._consensus.method.keeps and self._changed() and not self._has_state:
            warnings.warn(
                "a checkpoint of weights that were just loaded resets the outer optimizer or the "
                "centre; to save other weights in between, write engine.save_16bit_model()",
                stacklevel=1,
            )
        self._before_step()

    def _before_step(self, *_: Any) -> None:
        if self._consensus.mean_model.in_place is not None:
            return
        if self._masters_follow:
            self._copy_to_masters()
        if self._changed() and not self._has_state:
            self._consensus.reset_memory()
        self.clear()

    def _changed(self) -> bool:
        return self._weights is not None and self._weights != _checksums(self._seam.weights())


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


def _checksums(tensors: Iterable[Tensor]) -> list[int]:
    held = (getattr(each, "ds_tensor", each) for each in tensors if each.requires_grad)
    return [int(checksum(each.detach())) for each in held if each.numel()]
