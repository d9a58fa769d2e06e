"""Refuses a model that is split over ranks, where the workers would average its different parts.

Two other kinds of split are refused elsewhere: a DDP over only some of the ranks by DDP's gradient
route, and DTensors by ``worker/context.py``.
"""

import sys
from collections.abc import Iterable

from torch import Tensor

from consensus_opt.patching import instances
from consensus_opt.worker.worker import Worker


def how_split(parameters: Iterable[Tensor]) -> str:
    """Say what shows that other ranks hold other parts of this model; empty if nothing does."""
    held = {id(p): p for p in parameters}
    if any(getattr(p, "tensor_model_parallel", False) for p in held.values()):
        return "parameters are marked tensor_model_parallel"
    pipelining = sys.modules.get("torch.distributed.pipelining.stage")
    for stage in instances(pipelining._PipelineStageBase) if pipelining else ():
        if stage.group_size > 1 and any(id(p) in held for p in stage.submod.parameters()):
            return f"the model is one stage of a pipeline over {stage.group_size} ranks"
    return ""


def taken_for_replicas(worker: Worker) -> list[Tensor]:
    """Return what the method would average or broadcast, outside of a DDP over all ranks."""
    context = worker.context
    watch = worker.route.watch
    if watch is not None and not watch.has_any:  # no DDP has yet told which are rank-local
        return [each for each in watch.held() if not context.engine.is_private(each)]
    ranks = context.transport.size * context.ranks_per_node
    wrappers = [] if watch is None else watch.constructed()
    whole = {
        id(p) for ddp in wrappers if ddp.process_group.size() == ranks for p in ddp.parameters()
    }
    held = *context.inventory.shared().values(), *context.inventory.untrained().values()
    return [each for each in held if id(each) not in whole]


def refuse_split_model(parameters: Iterable[Tensor], transport: str = "TorchTransport") -> None:
    """Raise ``ValueError`` if these parameters are part of a model that is split over ranks.

    ``transport`` is the class name that the message recommends.
    """
    if sign := how_split(parameters):
        raise ValueError(
            f"{sign}, and all ranks would average their different parts of it. Say which ranks "
            f"hold the same part: write transport={transport}(data_parallel_group), and under "
            f"tensor parallelism also shards={transport}(tensor_parallel_group). If every rank "
            f"holds the whole model, write transport={transport}()"
        )
