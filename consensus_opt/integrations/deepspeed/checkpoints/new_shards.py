"""Loads a universal checkpoint into an engine, and adds what DeepSpeed's own load leaves out."""

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.integrations.deepspeed.checkpoints import checksums, saves
from consensus_opt.integrations.deepspeed.checkpoints.conversion import MODEL_FILES, Supplement
from consensus_opt.integrations.deepspeed.checkpoints.failures import on_all_ranks
from consensus_opt.integrations.deepspeed.library import all_gather
from consensus_opt.patching import patched

_LOAD_SLICES = "load_hp_checkpoint_state_from_checkpoint_dir"
"""The method by which ZeRO loads a universal checkpoint at stages 1 and 2."""


def load(
    engine: Any,
    plain_load: Callable[..., Any],
    folder: Path,
    supplement: Supplement,
    options: dict[str, Any],
) -> Any:
    """Load a converted checkpoint, and return what ``load_checkpoint`` does; collective."""
    _load_module(engine, folder, supplement, options)
    zero = engine.optimizer
    load_slices = partial(_load_slices, zero, getattr(zero, _LOAD_SLICES, None))
    with (
        patched(engine, load_universal_checkpoint=lambda: True),
        patched(zero, **{_LOAD_SLICES: load_slices}),
    ):
        result = plain_load(str(folder.parent), folder.name, **options)
    _restore_optimizer(engine, supplement)
    return result


def compare(engine: Any, saved: checksums.Contents) -> None:
    """Raise ``ValueError`` unless the shards hold the saved state of their weights; collective."""
    rank = dist.get_rank(engine.optimizer.dp_process_group)
    ranks = engine.seq_dp_world_size
    shapes = engine._get_zero_param_shapes()
    with on_all_ranks("read its new shard"):
        own = checksums.of_optimizer(engine.optimizer.state_dict(), shapes, rank, ranks)
    of_job = all_gather(own, checksums.Entry, checksums.Checksum)
    of_worker = dist.get_process_group_ranks(engine.optimizer.dp_process_group)
    loaded = checksums.joined(of_job[each] for each in of_worker)
    owners = {entry.owner for entry in loaded}  # the job may train fewer weights than it has saved
    checksums.compare({entry: saved[entry] for entry in saved if entry.owner in owners}, loaded)


def _load_slices(zero: Any, plain_load: Any, groups_name: str, folder: str, **options: Any) -> None:
    """Load this rank's slices, although some of them may be empty.

    DeepSpeed 0.19 fails at an empty slice, and then gets only the other groups. Later releases need
    all groups, because they make a collective call for each. With ``"round_robin_gradients"``,
    DeepSpeed would also look for the weights in the wrong order.
    """
    groups = getattr(zero, "round_robin_bit16_groups", getattr(zero, groups_name))
    with patched(zero, **{groups_name: groups}):
        zero._link_all_hp_params()

    def load_groups(chosen: list[tuple[Tensor, list[Any]]]) -> None:
        with (
            patched(zero, **{groups_name: [group for _, group in chosen]}),
            patched(zero.optimizer, param_groups=[{"params": [master]} for master, _ in chosen]),
        ):
            plain_load(groups_name, folder, **options)

    slices = list(zip(_masters(zero), groups, strict=True))
    held = [each for each in slices if any(weight._hp_mapping is not None for weight in each[1])]
    try:
        load_groups(slices)
    except IndexError:
        if len(held) == len(slices):
            raise
        load_groups(held)


def _masters(zero: Any) -> list[Tensor]:
    """Return this rank's slice of each flattened group."""
    held = [master for group in zero.optimizer.param_groups for master in group["params"]]
    return list(getattr(zero, "fp32_partitioned_groups_flat", held))  # stage 3 empties the groups


def _load_module(
    engine: Any, folder: Path, supplement: Supplement, options: dict[str, Any]
) -> None:
    """Load the buffers and frozen weights, which DeepSpeed skips in a universal checkpoint."""
    if engine.zero_optimization_stage() == 3:
        engine.optimizer.checkpoint_event_prologue()  # releases gathered parameters
    model = saves.read_lazily(min(folder.glob(MODEL_FILES)))
    strict = options.get("load_module_strict", True)
    engine.load_module_state_dict(
        {"module": model["module"]}, strict, options.get("custom_load_fn")
    )
    for name, parameter in engine.module.named_parameters():
        if name in supplement.frozen:
            parameter.all_gather()
            parameter.data.copy_(supplement.frozen[name])
            parameter.partition(has_been_updated=True)


def _restore_optimizer(engine: Any, supplement: Supplement) -> None:
    """Give the state its own keys again, and each parameter group its own settings and step.

    At stage 3 DeepSpeed has given all groups the first one's settings, and one shared tensor for
    the step, which torch's optimizers would advance once for each group.
    """
    zero = engine.optimizer
    optimizer = zero.optimizer
    for group, settings in zip(optimizer.param_groups, supplement.groups, strict=True):
        group.update(copy.deepcopy(settings), params=group["params"])
    on_device = any(each.get("fused") or each.get("capturable") for each in supplement.groups)
    for master, names in zip(_masters(zero), engine._get_zero_param_shapes(), strict=True):
        saved = next((supplement.states[name] for name in names if name in supplement.states), None)
        loaded = optimizer.state.pop(master, {})
        if saved is None:  # the group has no weights
            continue
        state = copy.deepcopy(saved.scalars)
        if on_device and torch.is_tensor(state.get("step")):
            state["step"] = state["step"].to(master.device)
        for key, name in saved.moments.items():  # a slice of padding alone has loaded nothing
            state[key] = loaded[name] if name in loaded else torch.zeros_like(master)
        optimizer.state[master] = state
    if hasattr(zero, "_link_all_hp_params"):
        # DeepSpeed 0.19.0 has pointed each parameter's view of its master weights at a moment.
        zero._link_all_hp_params()
        zero._hp_optimizer_states_linked = False
