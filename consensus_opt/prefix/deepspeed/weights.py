"""The common model of a DeepSpeed engine, whose rounds average the fp32 master weights.

Only the model's weights get the common values, so the engine's step, which updates the masters,
never sees them. DeepSpeed itself converts the values: for a moment the masters point to the common
values, and DeepSpeed rebuilds the weights from them. At ZeRO stages 1 and 2 that is a collective
call of a worker's ranks.
"""

from typing import Any
from weakref import ref

import torch
from torch import Tensor

from consensus_opt.engines.deepspeed.storage import ShardedWeights
from consensus_opt.patching import patched
from consensus_opt.prefix.local_steps.weights import Weights, storage_of
from consensus_opt.transports.buckets import Buckets


def weights_of(engine: Any, optimizer: Any) -> Weights:
    """Return the ``Weights`` of an engine. In fp32 without ZeRO it has no master weights."""
    has_masters = engine.optimizer is not engine.basic_optimizer
    return _DerivedWeights(engine, optimizer) if has_masters else Weights(optimizer.models)


class _DerivedWeights(Weights):
    """The weights that an engine makes from its masters; at stage 3 this rank's shards of them."""

    def __init__(self, engine: Any, optimizer: Any) -> None:
        super().__init__(optimizer.models)
        self._masters = ref(optimizer.inner)
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        if self._is_stage_3:
            self._storage = ShardedWeights(engine.optimizer)
        trained = (p for p in engine.module.parameters() if p.requires_grad)
        weights = (getattr(p, "ds_tensor", p) for p in trained)
        self._shared = _masters_that_are_weights(engine.optimizer) if self._is_stage_3 else []
        derived = (w for w in weights if not any(_lies_in(w, m) for m in self._shared))
        self._tensors: list[Tensor] = [*self._shared, *derived]

    def tensors(self, x: Buckets) -> list[Tensor]:
        return self._tensors

    def convert(self, x: Buckets, rows: list[Tensor]) -> list[Tensor]:
        masters: Any = self._masters()
        places = list(map(storage_of, self._tensors))
        own = [place.clone() for place in places]
        own_masters = [master.data for master in x.tensors]
        try:
            for master, row in zip(x.tensors, rows, strict=True):
                values = row.to(master).view(master.shape)
                is_shared = any(master is shared for shared in self._shared)
                master.data = master.data.copy_(values) if is_shared else values
            with patched(masters.written, note_rebuilt=lambda: None):
                masters.refresh()
            return [place.clone() for place in places]
        finally:
            for master, values in zip(x.tensors, own_masters, strict=True):
                master.data = values
            torch._foreach_copy_(places, own)
            self.release()

    def release(self) -> None:
        """At stage 3, gather the persistent parameters anew; collective over the worker."""
        masters = self._masters()
        if self._is_stage_3 and masters is not None:
            masters.regather()


def _masters_that_are_weights(zero: Any) -> list[Tensor]:
    """Return the stage 3 masters that also serve as weights, having the same dtype and device."""
    pairs = zip(zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat, strict=True)
    return [master for master, weights in pairs if master is weights]


def _lies_in(tensor: Tensor, whole: Tensor) -> bool:
    return 0 <= tensor.data_ptr() - whole.data_ptr() < max(whole.nbytes, 1)
