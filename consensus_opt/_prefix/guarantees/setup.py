"""Decides whether a job has a common model, and tells the user in the start line."""

from __future__ import annotations

from quantiphy import Quantity

from consensus_opt._prefix.guarantees.channel import Connect
from consensus_opt._prefix.guarantees.common_model import CommonModel
from consensus_opt._prefix.guarantees.statistics import Statistics, find_slots
from consensus_opt._prefix.guarantees.weights import Weights
from consensus_opt.backends import memory
from consensus_opt.backends.base import BackendTransport
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.rounds._common import keeps_mean
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport

_MOMENTS = 2
"""The first step has yet to allocate Adam's moments and the method's state, each an fp32 model."""
_FP32_BYTES = 4


def start_common_model(
    optimizer: ConsensusOptimizer,
    weights: Weights,
    ranks: BackendTransport,
    connect: Connect,
    is_wanted: bool,
) -> CommonModel:
    """Return an optimizer's common model, which is enabled if all ``ranks`` can have it."""
    workers = optimizer.workers
    is_enabled, note = _decide(optimizer, weights, ranks) if is_wanted else (False, "")
    statistics = Statistics(find_slots(workers.inventory, ranks), connect, is_enabled)
    common_model = CommonModel(optimizer, weights, statistics)
    if is_enabled:
        common_model.enable()
        workers.latest_mean.is_wanted = True
        common_model.mean.connect(ranks, workers, not weights.needs_all_shards, common_model)
    log = workers.monitor.log
    log.start_note = f"{log.start_note} {note}".strip()
    return common_model


def _copies_to_come(optimizer: ConsensusOptimizer) -> float:
    """Return the fp32 models that the next step adds to the peak of the memory so far.

    Under ``auto()`` the method's state takes the place of the residuals of quantized gradients,
    which the ranks of a node had divided among them.
    """
    workers = optimizer.workers
    if not workers.engine.state:
        return _MOMENTS + 1
    return 1 if optimizer.method.auto is None else 1 - 1 / workers.ranks_per_node


def _decide(optimizer: ConsensusOptimizer, weights: Weights, ranks: Transport) -> tuple[bool, str]:
    if optimizer.mean_model.has_modes:
        return False, "There is no common model, because the optimizer's eval() writes its own."
    x = optimizer.workers.parameters()
    needed = weights.extra_bytes(x) + keeps_mean(optimizer.method) * x.nbytes
    free = memory.free_bytes(x.device) - _copies_to_come(optimizer) * _FP32_BYTES * x.numel
    fits = gather_numbers(ranks, [needed <= free]).flatten().tolist()
    size = Quantity(needed, "B").render(prec=2)
    if not all(fits):
        return False, (
            f"There is no common model, because it takes {size} on each rank, which rank "
            f"{fits.index(0)} cannot spare."
        )
    if optimizer.method.topology is not None:
        return True, "Gossip has no common model."
    return True, f"Their common model takes up to {size} on each rank."
