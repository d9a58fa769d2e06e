"""The files that hold tensors once for all workers, so that a worker's file can omit them."""

import os
from pathlib import Path
from typing import Any

from consensus_opt.checkpoint import model_state
from consensus_opt.checkpoint.files import read, write
from consensus_opt.checkpoint.folders import Save
from consensus_opt.checkpoint.marks import marked
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks

MEAN = "mean.pt"
_FROZEN = "frozen.pt"
_OPTIMIZER = "optimizer.pt"


def write_mean(optimizer: ConsensusOptimizer, saving: Save, mean: dict[str, Any]) -> dict[str, int]:
    """Write the mean model; return the fingerprints of what workers may omit; collective."""
    transport = optimizer.transport
    mean = marked(mean, saving.mark)
    trained = (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad)
    own = () if optimizer.workers.own.are_identical else trained
    frozen = model_state.common(mean, transport, own)
    state = saving.target
    with raise_on_all_ranks(transport, f"write {state}"):
        if transport.rank == 0:
            write(state / MEAN, mean)
    with raise_on_all_ranks(transport, f"write {state}"):
        # NFS would answer exists() from its cache.
        lacks_mean = saving.leads_disk and MEAN not in os.listdir(state)
        if lacks_mean and optimizer.workers.context.is_elastic:
            write(state / MEAN, mean)  # any node may start the next job
        elif lacks_mean and frozen:
            write(state / _FROZEN, {name: mean[name] for name in frozen})
    return frozen


def write_optimizer(optimizer: ConsensusOptimizer, saving: Save) -> dict[str, Any]:
    """Write the optimizer's tensors that all workers have, and return the rest; collective."""
    saved = optimizer.state_dict()
    # With local steps the workers' states differ, so there is no need to compare them.
    if optimizer.workers.rounds is not None:
        return saved
    held = model_state.of_optimizer(saved)
    identical = model_state.common(held, optimizer.transport)
    with raise_on_all_ranks(optimizer.transport, f"write {saving.target}"):
        if identical and saving.leads_disk:
            write(saving.target / _OPTIMIZER, {name: held[name] for name in identical})
    return model_state.omit_from_optimizer(saved, identical)


def read_worker(path: Path) -> Any:
    """Read a worker's file, with the frozen tensors back in its model."""
    saved = read(path)
    state = path.parent
    if model_state.omitted(saved["model"]):
        _filled(saved["model"], state / (_FROZEN if (state / _FROZEN).exists() else MEAN))
    return saved


def whole_optimizer(saved: dict[str, Any], state: Path) -> dict[str, Any]:
    """Return a worker's optimizer state with the tensors that its file in this folder omits."""
    held = model_state.of_optimizer(saved)
    if not model_state.omitted(held):
        return saved
    return model_state.into_optimizer(saved, _filled(held, state / _OPTIMIZER))


def _filled(tensors: dict[str, Any], path: Path) -> dict[str, Any]:
    """Put the omitted tensors back from a file that all workers share."""
    if wrong := model_state.fill(tensors, read(path) if path.exists() else {}):
        raise RuntimeError(
            f"{path} is missing or was replaced, and held tensors of all workers, such as "
            f"{wrong[0]!r}; copy or move the folder of a state with all its files"
        )
    return tensors
