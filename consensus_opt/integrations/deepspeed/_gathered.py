"""Makes ``zero.GatheredParameters(modifier_rank=r)`` reach all workers under ZeRO stage 3.

DeepSpeed sends rank r's values to the ranks that share its shards, which here are one worker's.
Sending them to all would also replace the other workers' models where a block only reads, or where
each rank clips its own weights. So a parameter goes to all if rank r's worker alone has written.
"""

from __future__ import annotations

import functools
import sys
import warnings
from typing import Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.integrations.deepspeed._optimizer import EngineOptimizer
from consensus_opt.transports.tensors import checksum

_BY_GROUP: WeakValueDictionary[int, EngineOptimizer] = WeakValueDictionary()


def share_writes(engine: Any, consensus: EngineOptimizer) -> None:
    """Follow the blocks that gather this engine's parameters."""
    from deepspeed import zero

    if engine.zero_optimization_stage() == 3 and consensus.transport.size > 1:
        _BY_GROUP[id(engine.mpu.get_data_parallel_group())] = consensus
        _wrap(zero.GatheredParameters)


@functools.cache
def _wrap(kind: Any) -> None:
    construct, enter, leave = kind.__init__, kind.__enter__, kind.__exit__

    def __init__(block: Any, params: Any, modifier_rank: Any = None, *more: Any, **kw: Any) -> None:
        construct(block, params, None, *more, **kw)
        if modifier_rank is None or not block.enabled:
            return
        consensus = _BY_GROUP.get(id(block.params[0].ds_process_group))
        caller = sys._getframe(1).f_globals.get("__name__")
        if consensus is not None and caller != "deepspeed.runtime.engine":  # exports only read
            block._shared = _Block(consensus, block.params, modifier_rank)
            modifier_rank %= consensus.workers.shards.size
        construct(block, block.params, modifier_rank, *more, **kw)

    def __enter__(block: Any) -> None:
        enter(block)
        if hasattr(block, "_shared"):
            block._shared.begin()

    def __exit__(block: Any, *error: Any) -> Any:
        if hasattr(block, "_shared"):
            block._shared.end()
        return leave(block, *error)

    kind.__init__, kind.__enter__, kind.__exit__ = __init__, __enter__, __exit__


class _Block:
    """One block with a modifier, which is a rank of the whole job."""

    def __init__(self, consensus: EngineOptimizer, parameters: list[Tensor], modifier: int) -> None:
        self._consensus, self._parameters, self._modifier = consensus, parameters, modifier

    def begin(self) -> None:
        self._before = self._marks()

    def end(self) -> None:
        """Send what only the modifier's worker has written; collective over all ranks."""
        consensus, written = self._consensus, (self._marks() != self._before).int()
        if consensus.workers.join is not None:  # ranks without data do not come here
            if written.any():
                warnings.warn(
                    "inside join(), what is written in GatheredParameters stays in one worker; "
                    "write it on all ranks, or after the block of join()",
                    stacklevel=3,
                )
            return
        is_other = consensus.transport.rank != self._modifier // consensus.workers.shards.size
        flags = written.new_tensor([is_other and written.any(), consensus.loaded_weights.is_noted])
        counts = torch.cat([flags, written * (dist.get_rank() == self._modifier)])
        dist.all_reduce(counts)
        others_wrote, has_loaded, *changed = counts.tolist()
        if has_loaded:
            consensus.loaded_weights.note()
        for parameter, is_changed in zip(self._parameters, changed, strict=True):
            if is_changed and not others_wrote:
                dist.broadcast(parameter.data.view(-1).view(torch.uint8), self._modifier)

    def _marks(self) -> Tensor:
        """The version shows a write of equal values, and the checksum one through ``.data``."""
        return torch.stack([checksum(p.detach()) + p._version for p in self._parameters])
