"""``--keep-workers``: each worker saves its own weights before the last step averages them.

The files are those that ``checkpoint.members`` reads, without any state of the optimizer. So they
serve to measure the workers or to predict with them, and not to resume.
"""

from functools import cache
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
lazy from deepspeed import zero

from consensus_opt import checkpoint
from consensus_opt.checkpoint.marks import marked, new_mark, of_all_ranks
from consensus_opt.log import LOG
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.prefix.notices import say, say_on_rank_0

_NOTHING_KEPT = (
    "--keep-workers has saved nothing, because no last step has averaged workers that differ. It "
    "needs a method with local steps, such as dppf, and a training that reaches --total-steps."
)


@cache
def in_folder(folder: str) -> KeptWorkers:
    """Return the one object that writes to this folder."""
    return KeptWorkers(Path(folder))


class KeptWorkers:
    """Saves the workers' weights. The first save goes to ``FOLDER``, later ones to ``FOLDER_N``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._saves = 0
        Finalize(None, self._warn_if_unused, exitpriority=0)

    def _warn_if_unused(self) -> None:
        if not self._saves:
            say_on_rank_0(_NOTHING_KEPT)

    def save(self, optimizer: ConsensusOptimizer) -> None:
        """Write this worker's model; collective. A failure does not end the training."""
        folder = Path(f"{self._folder}_{self._saves}") if self._saves else self._folder
        self._saves += 1
        context = optimizer.workers.context
        job = context.job
        mark = max(of_all_ranks(context.transport, new_mark()))
        is_writer = (job.rank or 0) % job.ranks_per_worker == 0
        models = optimizer.models
        weights = _whole_state(models[0] if len(models) == 1 else nn.ModuleList(models), is_writer)
        if not is_writer:
            return
        worker = {"model": weights, "optimizer": {KEY: {"clock": optimizer.clock}}}
        name = checkpoint.worker_name(context.transport.rank, job.workers)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            checkpoint.write(folder / name, marked(worker, mark))
            checkpoint.write(folder / "complete.pt", job.workers)
        except OSError as error:
            say(f"--keep-workers could not write {folder / name} ({error}). Training goes on.")
        else:
            if job.is_rank_0:
                LOG.info("consensus_opt: The workers' last weights are in %s.", folder)


@torch.no_grad()
def _whole_state(model: nn.Module, is_wanted: bool) -> dict[str, Any]:
    """Return the state dict with whole tensors on the CPU; collective over a worker's shards."""
    state = model.state_dict(keep_vars=True)
    for name, value in state.items():
        if isinstance(value, Tensor):
            state[name] = _whole(value, is_wanted)
    return state


def _whole(tensor: Any, is_wanted: bool) -> Tensor | None:
    if hasattr(tensor, "ds_id"):  # ZeRO stage 3
        with zero.GatheredParameters([tensor]):
            return tensor.data.to("cpu", copy=True) if is_wanted else None
    whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
    return whole.data.cpu() if is_wanted else None
