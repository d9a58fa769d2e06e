"""Weights that a script changes in the model of a DeepSpeed engine, bypassing the master weights.

Under DeepSpeed alone, the model computes with loaded or written weights until the next step, which
continues from the master weights. Scripts evaluate an exponential moving average that way. But the
mean model is computed from the master weights. So the masters take the script's values for as long
as the mean model is in place.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from warnings import warn

import torch
from torch import Tensor

from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.loads import Loads, checksums

Writes = list[tuple[Tensor, Tensor, Tensor]]
"""For each master weight: its data, a mask of the written elements, and their values."""


class LoadedWeights(Loads):
    """Notices ``load_state_dict``, and copies loaded weights to the masters for the mean model."""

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

    def note(self, *_: object) -> None:
        if self._weights is None:
            self._masters = checksums(self._engine.parameters())
        super().note()

    def clear(self) -> None:
        super().clear()
        self._masters_follow = False

    def before_mean(self) -> None:
        """Copy loaded weights to the masters before these are averaged; DeepSpeed does not."""
        if self._weights is None or self._mean_model.in_place is not None:
            return
        changed = self._changed()
        self._masters_follow |= changed and self._masters == checksums(self._engine.parameters())
        if self._masters_follow:
            self._copy_to_masters()
        if not changed:
            self.clear()
        elif self._consensus.method.delay and not self._has_state:  # the mean would apply the round
            self._consensus.reset_memory()

    def _refresh_masters(self) -> None:
        self._copy_to_masters()
        self._engine.optimizer.written.note_rebuilt()
        if self._weights is None and not self._has_state:  # written without load_state_dict
            self._consensus.reset_memory()

    def _before_save(self, _: object) -> None:
        if self._consensus.method.keeps and self._changed() and not self._has_state:
            warn(
                "a checkpoint of weights that were just loaded resets the outer optimizer or the "
                "centre; to save other weights in between, call engine.save_16bit_model()",
                stacklevel=1,
            )
        self._before_step()

    def _before_step(self, *_: object) -> None:
        if self._masters_follow and self._mean_model.in_place is None:
            self._copy_to_masters()
        super()._before_step()


class WrittenWeights:
    """Finds weights that a script has written directly, as through ``.data``.

    Such a weight differs from its master, rounded to the weight's dtype. If the engine has a plain
    optimizer, there are no masters, and nothing is found.
    """

    def __init__(self, optimizer: Any, masters: Callable[[], list[Tensor]]) -> None:
        self._copy_to_masters: Any = getattr(optimizer, "refresh_fp32_params", None)
        self._masters = masters if self._copy_to_masters else list
        self._sums: list[Tensor] = []

    def note_rebuilt(self) -> None:
        """Record that the weights were just rebuilt from the masters, without a device sync."""
        self._sums = [master.data.sum() for master in self._masters()]

    @torch.inference_mode(False)
    def find(self, dtype: torch.dtype) -> Writes:
        """Return the values that the script has written, compared in the precision of ``dtype``.

        The list is empty if the script has changed the masters too.
        """
        masters, found = [master.data for master in self._masters()], []
        if not masters or not all(
            map(torch.equal, self._sums, map(torch.sum, masters), strict=False)
        ):
            return []
        before = [master.clone() for master in masters]
        self._copy_to_masters()
        for master, own in zip(masters, before, strict=True):
            if (differs := master.to(dtype) != own.to(dtype)).any():
                found.append((master, differs, master.clone()))
            master.copy_(own)
        return found

    @contextmanager
    def in_masters(self, writes: Writes, keep: bool) -> Iterator[None]:
        """Put the writes into the masters; without ``keep``, only inside the block."""
        _swap(writes)
        try:
            yield
        finally:
            if writes and not keep:
                _swap(writes)
                self.note_rebuilt()


def _swap(writes: Writes) -> None:
    for master, mask, values in writes:
        mixed = torch.where(mask, values, master)
        values.copy_(master)
        master.copy_(mixed)
