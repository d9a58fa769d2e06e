"""The files that hold tensors once for all workers, so that a worker's file can omit them."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch import Tensor

from consensus_opt.checkpoint import model_state
from consensus_opt.checkpoint.files import read, write
from consensus_opt.checkpoint.folders import Save
from consensus_opt.checkpoint.marks import marked
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks

MEAN = "mean.pt"
_FROZEN = "frozen.pt"
_OPTIMIZER = "optimizer.pt"


class SharedFiles:
    """Workers that take local steps share only their frozen tensors. All calls are collective."""

    has_residuals = False

    def __init__(self, optimizer: ConsensusOptimizer) -> None:
        self._optimizer = optimizer

    def agree_on_clock(self) -> None:
        """Give all ranks the step that names the folder, unless rounds have seen to that."""

    def write_mean(self, saving: Save, mean: dict[str, Any]) -> dict[str, int]:
        """Write the mean model; return the fingerprints of the tensors that workers may omit."""
        transport = self._optimizer.transport
        mean = marked(mean, saving.mark)
        frozen = model_state.common(mean, transport, self._own_weights())
        state = saving.target
        with raise_on_all_ranks(transport, f"write {state}"):
            if transport.rank == 0:
                write(state / MEAN, mean)
        with raise_on_all_ranks(transport, f"write {state}"):
            # NFS would answer exists() from its cache.
            lacks_mean = saving.leads_disk and MEAN not in os.listdir(state)
            if lacks_mean and self._optimizer.workers.context.is_elastic:
                write(state / MEAN, mean)  # any node may start the next job
            elif lacks_mean and frozen:
                write(state / _FROZEN, {name: mean[name] for name in frozen})
        return frozen

    def write_optimizer(self, saving: Save) -> dict[str, int]:
        """Write the optimizer's tensors that workers may omit, and return their fingerprints."""
        return {}

    def _own_weights(self) -> Iterable[Tensor]:
        groups = self._optimizer.param_groups
        return (p for group in groups for p in group["params"] if p.requires_grad)


class _OfIdenticalWorkers(SharedFiles):
    """Identical workers share their weights and their optimizer's state too."""

    has_residuals = True

    def agree_on_clock(self) -> None:
        self._optimizer.workers.handshake(Call.SAVE)
        self._optimizer.workers.handshake(Call.START)  # takes the largest; they differ after a join

    def write_optimizer(self, saving: Save) -> dict[str, int]:
        transport = self._optimizer.transport
        held = model_state.of_optimizer(self._optimizer.state_dict())
        identical = model_state.common(held, transport)
        with raise_on_all_ranks(transport, f"write {saving.target}"):
            if identical and saving.leads_disk:
                write(saving.target / _OPTIMIZER, {name: held[name] for name in identical})
        return identical

    def _own_weights(self) -> Iterable[Tensor]:
        return ()


def files_of(optimizer: ConsensusOptimizer) -> SharedFiles:
    """Return the files that suit the optimizer's present method."""
    kind = _OfIdenticalWorkers if optimizer.method.keeps_workers_identical else SharedFiles
    return kind(optimizer)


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
