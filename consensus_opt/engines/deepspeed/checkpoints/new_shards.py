"""Cuts the saved shards of ZeRO's optimizer anew, and loads this rank's into an engine.

A rank reads the saved files one after the other, and copies only the values that it will hold.
DeepSpeed then loads the result as it loads a shard that this rank has saved.
"""

import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.engines.deepspeed.checkpoints import checksums, saves, shards
from consensus_opt.engines.deepspeed.checkpoints.failures import on_all_ranks
from consensus_opt.engines.deepspeed.library import all_gather
from consensus_opt.engines.deepspeed.partitions import Piece, masters_of
from consensus_opt.patching import patched

_OF_ALL_SHARDS = "loss_scaler", "dynamic_loss_scale", "overflow", "clip_grad"


def own_shard(engine: Any, folder: Path) -> dict[str, Any]:
    """Return the state dict of ZeRO's optimizer for this rank, from a folder with all shards."""
    own = engine.optimizer.state_dict()
    saved = saves.read_shard(folder, 0)
    saved_shapes = saves.first_model([folder])["param_shapes"]
    in_saved_groups = shards.group_numbers(saved, saved_shapes)
    for name, group in shards.group_numbers(own, engine._get_zero_param_shapes()).items():
        if in_saved_groups.get(name) != group:
            raise ValueError(f"the saved optimizer does not have {name} in parameter group {group}")
    masters, states = _gathered_slices(engine, folder)
    old, new = (shards.base_optimizer(state)["param_groups"] for state in (saved, own))
    groups = [copy.deepcopy(a) | {"params": b["params"]} for a, b in zip(old, new, strict=True)]
    own |= {key: saved[key] for key in _OF_ALL_SHARDS if key in saved}
    return shards.replaced(own, masters, {"state": states, "param_groups": groups})


def _gathered_slices(engine: Any, folder: Path) -> tuple[list[Tensor], dict[int, dict[str, Any]]]:
    """Return this rank's slice of each flattened group, and the optimizer's state of each."""
    zero = engine.optimizer
    if hasattr(zero, "round_robin_bit16_groups"):
        # With "round_robin_gradients", DeepSpeed has mapped the weights in the wrong order.
        with patched(zero, bit16_groups=zero.round_robin_bit16_groups):
            zero._link_all_hp_params()
    held = list(masters_of(engine))
    pieces = {engine.param_names[piece.weight]: piece for _, pieces in held for piece in pieces}
    numbers = {name: i for i, group in enumerate(engine._get_zero_param_shapes()) for name in group}
    masters = [torch.zeros_like(master, device="cpu") for master, _ in held]
    states: dict[int, dict[str, Any]] = {}
    for part, first in _saved_parts(folder):
        number = numbers.get(part.name)  # the job may train fewer weights than it has saved
        if number is not None and number not in states:  # a slice of padding needs a state too
            moments = {key: torch.zeros_like(masters[number]) for key in part.moments}
            states[number] = copy.deepcopy(part.scalars) | moments
        if number is not None and part.name in pieces:
            _copy_overlap(part.masters, first, pieces[part.name], masters[number])
            for key, values in part.moments.items():
                _copy_overlap(values, first, pieces[part.name], states[number][key])
    return masters, states


def _saved_parts(folder: Path) -> Iterator[tuple[shards.Part, int]]:
    """Yield the parts in all saved shards, each with its start in its flattened weight."""
    model = saves.first_model([folder])
    count = model["dp_world_size"]
    done = Counter[str]()
    for rank in range(count):
        zero = saves.read_shard(folder, rank)
        for part in shards.parts(zero, model["param_shapes"], rank, count):
            yield part, done[part.name]
            done[part.name] += len(part.masters)


def _copy_overlap(values: Tensor, first: int, piece: Piece, target: Tensor) -> None:
    """Copy into ``target`` those of a weight's values that the piece holds.

    ``values`` is a part of the flattened weight that begins at the index ``first``.
    """
    start = max(first, piece.held.start)
    length = min(first + len(values), piece.held.stop) - start
    if length > 0:
        own = target[piece.in_master].narrow(0, start - piece.held.start, length)
        own.copy_(values.detach().narrow(0, start - first, length))


def load(
    engine: Any,
    plain_load: Callable[..., Any],
    folder: Path,
    shard: dict[str, Any],
    options: dict[str, Any],
) -> Any:
    """Load a checkpoint with ``shard`` as this rank's optimizer state; collective.

    Return what ``load_checkpoint`` returns. DeepSpeed is made to take the folder for a universal
    checkpoint, of which all ranks read the first model file.
    """

    def load_shard(*_: object, **__: object) -> bool:
        by_rank = [shard] * engine.seq_dp_world_size  # ZeRO reads only its own
        engine.optimizer.load_state_dict(by_rank, load_from_fp32_weights=True)
        return True

    _load_module(engine, folder, options)
    with patched(engine, load_universal_checkpoint=lambda: True, _load_zero_checkpoint=load_shard):
        return plain_load(str(folder.parent), folder.name, **options)


def saved_weights(engine: Any, folder: Path) -> dict[str, list[Tensor]]:
    """Return the saved parts of each weight of a model at stage 3, whatever its optimizer is."""
    saved = defaultdict[str, list[Tensor]](list)
    for part, _ in _saved_parts(folder):
        saved[part.name].append(part.masters.detach())
    found = {}
    for name, parameter in engine.module.named_parameters():
        if name not in saved:  # it was frozen, or it is new
            continue
        size = sum(map(len, saved[name]))
        if size != parameter.ds_numel:
            raise ValueError(f"the saved {name} has {size} values, and not {parameter.ds_numel}")
        found[name] = saved[name]
    return found


@torch.no_grad()
def load_weights(
    engine: Any,
    plain_load: Callable[..., Any],
    folder: Path,
    parts: dict[str, list[Tensor]],
    options: dict[str, Any],
) -> Any:
    """Load a checkpoint like :func:`load`, but only the weights in ``parts``; collective.

    The optimizer's state stays as it is.
    """
    _load_module(engine, folder, options)
    for name, parameter in engine.module.named_parameters():
        if name in parts:
            _write_whole(parameter, torch.cat(parts[name]).view(parameter.ds_shape))
    # Without this option, some releases of DeepSpeed would read the weights once more.
    options = options | {"load_optimizer_states": True}
    no_shards = patched(engine, _load_zero_checkpoint=lambda *_, **__: True)
    with patched(engine, load_universal_checkpoint=lambda: True), no_shards:
        loaded = plain_load(str(folder.parent), folder.name, **options)
    engine.optimizer.refresh_fp32_params()
    for master, pieces in masters_of(engine):  # the weights may have rounded their masters
        for piece in pieces:
            if values := parts.get(engine.param_names[piece.weight]):
                _copy_overlap(torch.cat(values), 0, piece, master)
    return loaded


def with_masters_from_weights(engine: Any) -> AbstractContextManager[None]:
    """Return a block for a load without the optimizer, which takes any number of saved shards.

    DeepSpeed would refuse masters that were saved in another number of shards. Below stage 3 it has
    loaded the whole weights by then, so the masters are rebuilt from those.
    """
    plain = engine._load_zero_checkpoint

    def load_masters(*args: Any, **kwargs: Any) -> Any:
        is_sharded_alike = engine.loaded_checkpoint_dp_world_size == engine.seq_dp_world_size
        if is_sharded_alike or engine.load_universal_checkpoint():
            return plain(*args, **kwargs)
        engine.optimizer.refresh_fp32_params()
        return True

    return patched(engine, _load_zero_checkpoint=load_masters)


def _write_whole(parameter: Any, values: Tensor) -> None:
    """Give a parameter of stage 3 these values; collective."""
    parameter.all_gather()
    parameter.data.copy_(values)
    parameter.partition(has_been_updated=True)


def _load_module(engine: Any, folder: Path, options: dict[str, Any]) -> None:
    """Load the buffers and frozen weights, which DeepSpeed skips in a universal checkpoint."""
    is_stage_3 = engine.zero_optimization_stage() == 3
    if is_stage_3:
        engine.optimizer.checkpoint_event_prologue()  # releases gathered parameters
    files = sorted(folder.glob(saves.MODEL_FILES), key=saves.shard_of)
    models = list(map(saves.read_lazily, files))
    strict = options.get("load_module_strict", True)
    engine.load_module_state_dict(
        {"module": models[0]["module"]}, strict, options.get("custom_load_fn")
    )
    fragments = [model.get("frozen_param_fragments") or {} for model in models]
    for name, parameter in engine.module.named_parameters():
        if is_stage_3 and name in fragments[0]:
            padded = torch.cat([of_rank[name].flatten() for of_rank in fragments])
            shape = models[0]["frozen_param_shapes"][name]
            _write_whole(parameter, padded[: shape.numel()].view(shape))


def compare(engine: Any, saved: checksums.Contents) -> None:
    """Raise ``ValueError`` unless the shards hold the saved state of their weights; collective."""
    rank = dist.get_rank(engine.optimizer.dp_process_group)
    ranks = engine.seq_dp_world_size
    shapes = engine._get_zero_param_shapes()
    with on_all_ranks("read its new shard"):
        own = checksums.of_optimizer(engine.optimizer.state_dict(), shapes, rank, ranks)
    of_job = all_gather(own, checksums.Entry, checksums.Checksum)
    of_worker = dist.get_process_group_ranks(engine.optimizer.dp_process_group)
    loaded = checksums.joined(of_job[peer] for peer in of_worker)
    owners = {entry.owner for entry in loaded}  # the job may train fewer weights than it has saved
    checksums.compare({entry: saved[entry] for entry in saved if entry.owner in owners}, loaded)
