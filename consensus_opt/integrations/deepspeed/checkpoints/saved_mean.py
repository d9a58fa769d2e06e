"""Reads the mean model from the folders of saved workers, in one process."""

from typing import Any

import torch
from torch import Tensor

from consensus_opt.integrations.deepspeed.checkpoints import layout
from consensus_opt.integrations.deepspeed.checkpoints.saves import OPTIMIZER_FILES, WorkerFiles


@torch.no_grad()
def mean_of_workers(workers: list[WorkerFiles]) -> dict[str, Tensor]:
    """Return the mean of the workers' state dicts, in fp32."""
    first, *others = workers
    mean = {
        name: value.to(torch.float32, copy=True) if _has_mean(value) else value
        for name, value in _weights(first).items()
    }
    for count, worker in enumerate(others, 2):
        for name, value in _weights(worker).items():
            if _has_mean(value) and not torch.equal(mean[name], value):  # masks hold infinities
                mean[name].lerp_(value.float(), 1 / count)
    return mean


def _has_mean(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def _weights(worker: WorkerFiles) -> Any:
    """Return the state dict of one worker's model."""
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    folder = worker.folder
    if any(folder.glob("*expert_*_model_states.pt")):
        raise ValueError(
            f"{folder} holds a model with experts, whose files only an engine can load; for the "
            "mean, call consensus_of(engine).synchronize() before engine.save_checkpoint()"
        )
    weights: dict[str, Any] = {}
    with layout.without_prefixes(folder, worker.unused) as plain:
        unsharded = plain / "mp_rank_00_model_states.pt"
        if unsharded.is_file():  # below stage 3; at stage 1 frozen weights are nowhere else
            weights = torch.load(unsharded, map_location="cpu", weights_only=False)["module"]
        if any(plain.glob(OPTIMIZER_FILES)):
            weights |= get_fp32_state_dict_from_zero_checkpoint(str(plain), tag="")
    return weights
