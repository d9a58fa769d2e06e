"""Converts a ZeRO checkpoint with DeepSpeed's ``ds_to_universal``, in one process.

That tool knows only the trained weights and the two moments of Adam. Other optimizers' tensors pass
through it under the names of these moments, and a further file holds what it would lose, and the
checksums with which the result is compared.
"""

import io
import shutil
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.integrations.deepspeed.checkpoints import checksums, shards
from consensus_opt.integrations.deepspeed.checkpoints.saves import read_lazily, shard_of
from consensus_opt.patching import patched

MODEL_FILES = "*mp_rank_00_model_states.pt"
OPTIMIZER_FILES = "*zero_pp_rank_*_optim_states.pt"
_MOMENTS = ("exp_avg", "exp_avg_sq")
_SUPPLEMENT = "supplement.pt"


class State(NamedTuple):
    """The optimizer's state of a parameter.

    Attributes:
        moments: For each of its tensors, the name in the universal checkpoint.
        scalars: The rest, such as its step.
    """

    moments: dict[str, str]
    scalars: dict[str, Any]


class Supplement(NamedTuple):
    """What an engine needs beside the universal checkpoint.

    Attributes:
        states: The optimizer's state of each parameter.
        groups: The settings of each parameter group.
        frozen: The whole frozen weights, if stage 3 has saved them in shards.
        of_optimizer: What the saved optimizer files hold.
        of_model: What the saved model files hold.
    """

    states: dict[str, State]
    groups: list[dict[str, Any]]
    frozen: dict[str, Tensor]
    of_optimizer: checksums.Contents
    of_model: checksums.Contents


def read_supplement(folder: Path) -> Supplement:
    """Return the supplement of a checkpoint that :func:`convert` has written."""
    return Supplement(*read_lazily(folder / _SUPPLEMENT))


def convert(source: Path, target: Path, weights: Callable[[], dict[str, Tensor]] | None) -> None:
    """Write a universal checkpoint, with the master weights that ``weights`` returns, if given.

    ``source`` holds links to the saved files, and is changed.
    """
    from deepspeed.checkpoint import ds_to_universal

    model = read_lazily(min(source.glob(MODEL_FILES)))
    line = ["ds_to_universal", f"--input_folder={source}", f"--output_folder={target}"]
    line += ["--num_extract_workers=1", "--num_merge_workers=1", "--inject_missing_state"]
    with patched(sys, argv=line), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        supplement = _supplement(source, model)
        for file in list(source.glob(OPTIMIZER_FILES)):
            _adapt(file, model)
        ds_to_universal.main(ds_to_universal.parse_arguments())
    if _is_stage_3(source):
        _trim_padding(target, model)
    if weights is not None:
        mean = weights()
        trained = {name: mean[name] for name in supplement.states}
        supplement.of_optimizer.update(_replace_weights(target, trained))
    torch.save(tuple(supplement), target / _SUPPLEMENT)


def _replace_weights(folder: Path, weights: dict[str, Tensor]) -> checksums.Contents:
    """Put other master weights into a universal checkpoint, and return their checksums."""
    found: checksums.Contents = {}
    for name, weight in weights.items():
        file = folder / "zero" / name / "fp32.pt"
        saved = torch.load(file, weights_only=False)
        master = saved["param"] if isinstance(saved, dict) else saved
        master.detach().copy_(weight.reshape(master.shape))
        torch.save(saved, file)
        found[checksums.Entry(checksums.MASTERS, name)] = checksums.checksum(master)
    return found


def _is_stage_3(source: Path) -> bool:
    return any(source.glob("zero_pp_rank_*_model_states.pt"))


def _supplement(source: Path, model: dict[str, Any]) -> Supplement:
    """Read all saved files; raise ``ValueError`` if they hold state that cannot be converted."""
    states: dict[str, State] = {}
    contents = []
    for file in sorted(source.glob(OPTIMIZER_FILES), key=shard_of):
        zero = read_lazily(file)["optimizer_state_dict"]
        place = model["param_shapes"], shard_of(file), model["dp_world_size"]
        for each in shards.slices(zero, *place):
            states |= dict.fromkeys(each.parts, State(_universal_names(each), each.scalars))
        contents.append(checksums.of_optimizer(zero, *place))
    models = sorted(source.glob(MODEL_FILES), key=shard_of)
    return Supplement(
        states=states,
        groups=shards.base_optimizer(zero)["param_groups"],
        frozen=_frozen_weights(source, model) if _is_stage_3(source) else {},
        of_optimizer=checksums.joined(contents),
        of_model=checksums.joined(checksums.of_model(read_lazily(m), shard_of(m)) for m in models),
    )


def _universal_names(part: shards.Slice) -> dict[str, str]:
    if len(part.moments) > len(_MOMENTS):
        raise ValueError(
            f"the optimizer's state has the tensors {sorted(part.moments)}, and a universal "
            "checkpoint holds at most two"
        )
    return dict(zip(sorted(part.moments), _MOMENTS, strict=False))


def _is_usual(part: shards.Slice) -> bool:
    """Return whether a slice has the state of Adam, and more than padding."""
    return {*part.moments} == {*_MOMENTS} and {*part.scalars} == {"step"} and bool(part.parts)


def _adapt(link: Path, model: dict[str, Any]) -> None:
    """Replace the link to an optimizer's shard by a file that ``ds_to_universal`` reads rightly."""
    from deepspeed.utils.tensor_fragment import fragment_address

    saved = read_lazily(link)
    zero = saved["optimizer_state_dict"]
    parts = shards.slices(zero, model["param_shapes"], shard_of(link), model["dp_world_size"])
    places = [
        {name: fragment_address(at.stop - at.start, at.start) for name, at in part.parts.items()}
        for part in parts
    ]
    if all(map(_is_usual, parts)) and zero.get("param_slice_mappings", places) == places:
        return
    zero.update(param_slice_mappings=places, group_paddings=[0] * len(parts))
    states = shards.base_optimizer(zero)["state"]
    for number, part in enumerate(parts):
        unused = torch.zeros(1, device="cpu").expand(part.size)
        renamed = {name: part.moments[key] for key, name in _universal_names(part).items()}
        step = part.scalars.get("step", 0)
        states[number] = {"step": step, **dict.fromkeys(_MOMENTS, unused), **renamed}
    draft = link.with_name("draft")
    torch.save(saved, draft)
    link.unlink()
    shutil.move(draft, link, shutil.copyfile)  # the mount may rename nothing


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
