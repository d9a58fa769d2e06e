"""The common model of a DeepSpeed engine, whose rounds average the master weights.

Only the model's weights get the common values, so the engine's step never sees them. DeepSpeed
itself converts them: for a moment the masters point to the common values, and it rebuilds the
weights. At ZeRO stages 1 and 2 that is a collective call of a worker's ranks.
"""

from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import ref

import torch
from torch import Tensor
lazy from deepspeed import zero

from consensus_opt.patching import patched, wrap
from consensus_opt.prefix.guarantees.script import ScriptHooks
from consensus_opt.prefix.guarantees.weights import Weights, storage_of
from consensus_opt.prefix.guarantees.writes import shares_memory
from consensus_opt.transports.buckets import Buckets


def weights_of(engine: Any, optimizer: Any) -> Weights:
    """Return the weights of an engine; in fp32 without ZeRO it has no masters."""
    has_masters = engine.optimizer is not engine.basic_optimizer
    return _DerivedWeights(engine, optimizer) if has_masters else Weights(optimizer.models)


class _DerivedWeights(Weights):
    """The weights that an engine makes from its masters; at stage 3 this rank's shards of them."""

    def __init__(self, engine: Any, optimizer: Any) -> None:
        super().__init__(optimizer.models)
        self._masters = ref(optimizer.inner)
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        self.has_whole_tensors = not self._is_stage_3
        self.needs_all_shards = optimizer.workers.shards.size > 1 and not self._is_stage_3
        trained = (each for each in engine.module.parameters() if each.requires_grad)
        weights = (getattr(each, "ds_tensor", each) for each in trained)
        self._shared = _masters_that_are_weights(engine.optimizer) if self._is_stage_3 else []
        derived = (w for w in weights if not any(shares_memory(w, m) for m in self._shared))
        self._tensors: list[Tensor] = [*self._shared, *derived]

    def tensors(self, x: Buckets) -> list[Tensor]:
        return self._tensors

    def extra_bytes(self, x: Buckets) -> int:
        return 2 * sum(each.nbytes for each in self._tensors)

    def convert(self, x: Buckets, rows: list[Tensor]) -> list[Tensor]:
        masters = self._masters()
        if masters is None:
            return []
        places = list(map(storage_of, self._tensors))
        own = [each.clone() for each in places]
        own_masters = [each.data for each in x.tensors]
        try:
            for master, row in zip(x.tensors, rows, strict=True):
                values = row.to(master).view(master.shape)
                is_shared = any(master is each for each in self._shared)
                master.data = master.data.copy_(values) if is_shared else values
            with patched(masters.written, note_rebuilt=lambda: None):
                masters.refresh()
            return [each.clone() for each in places]
        finally:
            for master, values in zip(x.tensors, own_masters, strict=True):
                master.data = values
            torch._foreach_copy_(places, own)
            self.refresh()

    def refresh(self) -> None:
        """At stage 3, gather the persistent parameters anew; collective over the worker."""
        super().refresh()
        masters = self._masters()
        if self._is_stage_3 and masters is not None:
            masters.regather()


def _masters_that_are_weights(zero: Any) -> list[Tensor]:
    """At stage 3, weights that have the masters' dtype and device lie in the masters' memory."""
    pairs = zip(zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat, strict=True)
    return [master for master, weights in pairs if master is weights]


def supervise_engine(engine: Any, script: ScriptHooks) -> None:
    """Tell the script's hooks of the engine's backward pass, its saves and its gathers."""
    wrap(engine, "backward", script.backward)
    # A checkpoint holds all workers, so that the job resumes exactly.
    engine.save_checkpoint = script.own_weights()(engine.save_checkpoint)
    if engine.zero_optimization_stage() == 3:
        _follow_gathers(script)


def register_load_hook(engine: Any, script: ScriptHooks, hook: Callable[[], None]) -> None:
    """Call the hook whenever the engine has loaded the weights of all workers."""

    def load(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with script.own_weights():
            result = original(*args, **kwargs)
        hook()
        return result

    wrap(engine, "load_checkpoint", load)


@cache
def _follow_gathers(script: ScriptHooks) -> None:
    """At stage 3, a script reads and exports its weights inside of ``GatheredParameters``."""

    def enter(original: Callable[[Any], Any], block: Any) -> Any:
        if block.enabled:
            script.show(lambda each: not each.weights.has_whole_tensors)
        return original(block)

    wrap(zero.GatheredParameters, "__enter__", enter)
