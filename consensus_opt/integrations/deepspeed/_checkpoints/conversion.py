"""Converts a ZeRO checkpoint with DeepSpeed's ``ds_to_universal``, in one process.

That tool knows only the trained weights and the two moments of Adam. Other optimizers' tensors pass
through it under the names of these moments, and a further file holds what it would lose.
"""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import is_zipfile

import torch
from torch import Tensor

from consensus_opt.patching import patched

MODEL_FILES = "*mp_rank_00_model_states.pt"
OPTIMIZER_FILES = "*zero_pp_rank_*_optim_states.pt"
_MOMENTS = ("exp_avg", "exp_avg_sq")
_SUPPLEMENT = "supplement.pt"


class Supplement(NamedTuple):
    """What an engine needs beside the universal checkpoint.

    Attributes:
        moments: For each tensor in the optimizer's state, its name in the universal checkpoint.
        scalars: The rest of a parameter's state, such as its step.
        groups: The settings of each parameter group.
        frozen: The whole frozen weights, if stage 3 has saved them in shards.
    """

    moments: dict[str, str]
    scalars: dict[str, Any]
    groups: list[dict[str, Any]]
    frozen: dict[str, Tensor]


def read_lazily(file: Path) -> Any:
    """Unpickle a file as DeepSpeed does, but read its tensors only when they are used."""
    try:
        return torch.load(file, map_location="cpu", weights_only=False, mmap=is_zipfile(file))
    except RuntimeError:  # some network file systems cannot map files
        return torch.load(file, map_location="cpu", weights_only=False)


def read_supplement(folder: Path) -> Supplement:
    """Return the supplement of a checkpoint that :func:`convert` has written."""
    return Supplement(*read_lazily(folder / _SUPPLEMENT))


def convert(source: Path, target: Path) -> None:
    """Write a universal checkpoint. ``source`` holds links to the saved files, and is changed."""
    from deepspeed.checkpoint import ds_to_universal

    files = sorted(source.glob(OPTIMIZER_FILES))
    model = read_lazily(min(source.glob(MODEL_FILES)))
    zero = read_lazily(files[0])["optimizer_state_dict"]
    is_stage_3 = zero.get("zero_stage") == 3
    line = ["ds_to_universal", f"--input_folder={source}", f"--output_folder={target}"]
    line += ["--num_extract_workers=1", "--num_merge_workers=1", "--inject_missing_state"]
    with patched(sys, argv=line), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        frozen = _frozen_weights(source, model) if is_stage_3 else {}
        supplement = _supplement(_base_optimizer(zero), frozen)
        if {*supplement.moments, *supplement.scalars} != {*_MOMENTS, "step"}:
            for file in files:
                _rename_moments(file, supplement.moments)
        ds_to_universal.main(ds_to_universal.parse_arguments())
    if is_stage_3:
        _trim_padding(target, model)
    torch.save(tuple(supplement), target / _SUPPLEMENT)


def replace_weights(folder: Path, weights: dict[str, Tensor]) -> None:
    """Put other master weights into a universal checkpoint."""
    for file in folder.glob("zero/*/fp32.pt"):
        saved = torch.load(file, weights_only=False)
        master = saved["param"] if isinstance(saved, dict) else saved
        master.detach().copy_(weights[file.parent.name].reshape(master.shape))
        torch.save(saved, file)


def _base_optimizer(zero: dict[str, Any]) -> Any:
    return zero["optimizer_state_dict" if zero.get("zero_stage") == 3 else "base_optimizer_state"]


def _supplement(optimizer: dict[str, Any], frozen: dict[str, Tensor]) -> Supplement:
    first, *others = list(optimizer["state"].values()) or [{}]
    tensors = sorted(key for key, value in first.items() if getattr(value, "ndim", 0))
    if len(tensors) > len(_MOMENTS) or any(each.keys() != first.keys() for each in others):
        raise ValueError(
            f"the optimizer's state has {sorted(set(first).union(*others))}, and a universal "
            "checkpoint holds at most two tensors, which must be the same for all parameters"
        )
    return Supplement(
        moments=dict(zip(tensors, _MOMENTS, strict=False)),
        scalars={key: value for key, value in first.items() if key not in tensors},
        groups=optimizer["param_groups"],
        frozen=frozen,
    )


def _rename_moments(link: Path, moments: dict[str, str]) -> None:
    """Replace the link to an optimizer's shard by a file whose state has the keys of Adam's."""
    saved = read_lazily(link)
    zero = saved["optimizer_state_dict"]
    states = _base_optimizer(zero)["state"]
    masters = zero.get("fp32_flat_groups") or zero["single_partition_of_fp32_groups"]
    paddings = zero.get("group_paddings") or [0] * len(masters)
    for number, master in enumerate(masters):
        unused = torch.zeros(1, device="cpu").expand(master.numel() + paddings[number])
        renamed = {name: states[number][key] for key, name in moments.items()}
        states[number] = {"step": 0, **dict.fromkeys(_MOMENTS, unused), **renamed}
    draft = link.with_name("draft")
    torch.save(saved, draft)
    draft.replace(link)


def _frozen_weights(folder: Path, model: dict[str, Any]) -> dict[str, Tensor]:
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    if not model.get("frozen_param_shapes"):
        return {}
    weights = get_fp32_state_dict_from_zero_checkpoint(str(folder), tag="", lazy_mode=True)
    return {name: weights[name] for name in model["frozen_param_shapes"]}


def _trim_padding(folder: Path, model: dict[str, Any]) -> None:
    """DeepSpeed 0.19.0 appends padding to a weight that is too small to reach the last rank."""
    sizes = {name: each.numel() for group in model["param_shapes"] for name, each in group.items()}
    for name, size in sizes.items():
        if size < model["dp_world_size"] ** 2:
            for file in (folder / "zero" / name).glob("*.pt"):
                torch.save(torch.load(file)[:size], file)
