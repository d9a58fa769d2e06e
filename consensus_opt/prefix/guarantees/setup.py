"""Starts the common model of an optimizer, if the job can have one."""

from consensus_opt.backends import memory
from consensus_opt.backends.base import BackendTransport
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.rounds.common_values import keeps_mean
from consensus_opt.rounds.monitoring.wording import size_of
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_MOMENTS = 2
"""The first step has yet to allocate Adam's moments and the method's state, each an fp32 model."""
_FP32_BYTES = 4


def start_common_model(
    optimizer: ConsensusOptimizer, common_model: CommonModel, ranks: BackendTransport
) -> str:
    """Start it, or return what rules it out; collective."""
    workers = optimizer.workers
    if optimizer.method.topology is not None:
        workers.monitor.log.add_note("Gossip has no common model.")
    elif optimizer.mean_model.has_modes:
        return "the optimizer's eval() writes weights of its own, which differ between the workers"
    else:
        x = workers.parameters()
        needed = common_model.weights.extra_bytes(x) + keeps_mean(optimizer.method) * x.nbytes
        free = memory.free_bytes(x.device) - _copies_to_come(optimizer) * _FP32_BYTES * x.numel
        fits = gather_numbers(ranks, [needed <= free]).flatten().tolist()
        size = size_of(needed)
        if not all(fits):
            return f"their common model takes {size}, which rank {fits.index(0)} cannot spare"
    workers.context.latest_mean.is_wanted = True
    is_sharded = not common_model.weights.needs_all_shards
    common_model.mean.connect(ranks, workers, is_sharded, common_model)
    return ""


def _copies_to_come(optimizer: ConsensusOptimizer) -> float:
    """Return the fp32 models that the next step adds to the peak of the memory so far.

    Under ``auto()`` the method's state takes the place of the residuals of quantized gradients,
    which the ranks of a node had divided among them.
    """
    workers = optimizer.workers
    if not workers.engine.state:
        return _MOMENTS + 1
    return 1 if optimizer.method.auto is None else 1 - 1 / workers.context.ranks_per_node
