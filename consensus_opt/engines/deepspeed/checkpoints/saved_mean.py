"""Reads the mean model from the folders of saved workers, in one process."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor
lazy from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

from consensus_opt.engines.deepspeed.checkpoints import layout, saves


@torch.no_grad()
def mean_state_dict(checkpoint_dir: str | Path, tag: str | None = None) -> dict[str, Tensor]:
    """Return the mean of all workers' weights in ``checkpoint_dir``, by default of the latest tag.

    It runs in one process, needs the memory of two models in fp32, and refuses a model with
    experts. Like DeepSpeed's own tools it unpickles the files, so you have to trust them.
    """
    root = Path(checkpoint_dir)
    tag = layout.latest(root) if tag is None else str(tag)
    if tag is None:
        raise FileNotFoundError(
            f"there is no {root / 'latest'}; pass the folder that save_checkpoint() got, and tag="
        )
    first, *others = saves.of_all_workers(layout.worker_folders(root, tag))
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


def _weights(worker: saves.WorkerFiles) -> dict[str, Any]:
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
        if any(plain.glob(saves.OPTIMIZER_FILES)):
            weights |= get_fp32_state_dict_from_zero_checkpoint(str(plain), tag="")
    return weights
