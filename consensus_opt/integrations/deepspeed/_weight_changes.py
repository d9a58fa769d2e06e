"""Weights that a script loads into the model of a DeepSpeed engine, which has masters beside it."""

from __future__ import annotations

import warnings
from typing import Any

from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.loads import Loads, checksums


class LoadedWeights(Loads):
    """Also brings loaded weights into the masters, where the mean model needs them."""

    def __init__(self, engine: Any, consensus: ConsensusOptimizer) -> None:
        super().__init__(consensus, engine.module)
        self._consensus = consensus
        self._copy_to_masters = getattr(engine.optimizer, "refresh_fp32_params", lambda: None)
        self._masters: list[int] = []
        self._masters_follow = False
        if hasattr(engine.optimizer, "refresh_fp32_params"):
            engine.optimizer.refresh_fp32_params = self._refresh_masters
        consensus.register_state_dict_pre_hook(self._before_save)

    @property
    def is_noted(self) -> bool:
        """Whether weights were loaded since the last step."""
        return self._weights is not None

    def note(self) -> None:
        if self._weights is None:
            self._masters = checksums(self._seam.parameters())
        super().note()

    def clear(self) -> None:
        super().clear()
        self._masters_follow = False

    def before_mean(self) -> None:
        """Copy loaded weights to the masters, of which the mean is formed; DeepSpeed does not."""
        if self._weights is None or self._mean_model.in_place is not None:
            return
        changed = self._changed()
        self._masters_follow |= changed and self._masters == checksums(self._seam.parameters())
        if self._masters_follow:
            self._copy_to_masters()
        if not changed:
            self.clear()
        elif self._consensus.method.delay and not self._has_state:  # the mean would apply the round
            self._consensus.reset_memory()

    def _refresh_masters(self) -> None:
        self._copy_to_masters()
        self._seam.optimizer.written.mark()
        if self._weights is None and not self._has_state:  # written without load_state_dict
            self._consensus.reset_memory()

    def _before_save(self, optimizer: Any) -> None:
        if optimizer.method.keeps and self._changed() and not self._has_state:
            warnings.warn(
                "a checkpoint of weights that were just loaded resets the outer optimizer or the "
                "centre; to save other weights in between, write engine.save_16bit_model()",
                stacklevel=1,
            )
        self._before_step(optimizer)

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if self._masters_follow and self._mean_model.in_place is None:
            self._copy_to_masters()
        super()._before_step(optimizer)
