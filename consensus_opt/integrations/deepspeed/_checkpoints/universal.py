"""Loads a ZeRO checkpoint that is sharded over another number of ranks than the engine.

One rank for each disk converts it to a temporary universal checkpoint, from which DeepSpeed loads
the new shards. The saved files are only read.

Shards that are on other nodes' disks are fetched first.

Workers that differ continue from their mean weights, with worker 0's optimizer state and buffers.
On node-local disks they continue from worker 0.
"""

from __future__ import annotations

import copy
import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from consensus_opt._advice import advice
from consensus_opt.integrations.deepspeed._checkpoints import conversion, layout
from consensus_opt.integrations.deepspeed._checkpoints.conversion import (
    MODEL_FILES,
    OPTIMIZER_FILES,
)
from consensus_opt.integrations.deepspeed._checkpoints.saved_mean import mean_of_workers
from consensus_opt.integrations.deepspeed._library import all_gather
from consensus_opt.patching import patched
from consensus_opt.rounds.monitoring.run_log import LOG

_CHUNK_BYTES = 2**26
_PATTERN_CHARACTERS = re.compile(r"[][(){}*+?^$|\\]")
"""``ds_to_universal`` uses the path of its output as a regular expression."""


class Saved(NamedTuple):
    """A ZeRO checkpoint.

    Attributes:
        folders: The folder of each worker.
        shards: The number of ranks over which a worker was sharded.
        names: The keys of the model's state dict.
    """

    folders: list[Path]
    shards: int
    names: frozenset[str]


def find_other_sharding(engine: Any, root: Path, tag: Any, options: dict[str, Any]) -> Saved | None:
    """Return the checkpoint if it has to be converted for ``load_checkpoint(**options)``."""
    if tag is None or not engine.zero_optimization() or engine.load_universal_checkpoint():
        return None
    if options.get("load_module_only") or not options.get("load_optimizer_states", True):
        return None
    folders = layout.worker_folders(root, str(tag))
    file = next((file for each in folders for file in sorted(each.glob(MODEL_FILES))), None)
    model = {} if file is None else conversion.read_lazily(file)
    if not model.get("param_shapes") or model["dp_world_size"] == engine.seq_dp_world_size:
        return None
    return Saved(folders, model["dp_world_size"], frozenset(model["module"]))


def load(engine: Any, plain_load: Callable[..., Any], saved: Saved, options: dict[str, Any]) -> Any:
    """Convert and load a checkpoint, and return what ``load_checkpoint`` would; collective."""
    _log(
        f"{saved.folders[0]} is converted through a universal checkpoint, because ZeRO's number of "
        f"shards changes from {saved.shards} to {engine.seq_dp_world_size}."
    )
    with ExitStack() as stack:
        with _failing_together(saved):
            if engine.has_moe_layers:
                raise ValueError("universal checkpoints do not hold the experts of MoE layers")
        folder = _converted(saved, stack)
        supplement = conversion.read_supplement(folder)
        _load_module(engine, folder, supplement, options)
        with patched(engine, load_universal_checkpoint=lambda: True):
            path, client_state = plain_load(str(folder.parent), folder.name, **options)
        _restore_optimizer(engine, supplement)
        del supplement  # NFS cannot delete a folder while one of its files is mapped
        dist.barrier()
    return str(saved.folders[0] / Path(path).name), client_state


def _converted(saved: Saved, stack: ExitStack) -> Path:
    """Return a universal checkpoint that exists until the stack is closed; collective."""
    tokens = all_gather(secrets.token_hex(4))
    with _failing_together(saved):
        scratch = _writable_folder(saved.folders[0].resolve().parent) / f".universal-{tokens[0]}"
        converts = _is_first_to_create(scratch)
        if converts:
            stack.callback(shutil.rmtree, scratch, ignore_errors=True)
            (scratch / "zero").mkdir()
    _collect(saved, scratch / "zero" if converts else None)
    see_other_models = all_gather(_has_other_models(saved))
    with _failing_together(saved):
        if converts:
            _convert(saved, scratch, takes_mean=all(see_other_models))
    if all(see_other_models):
        _log("Training continues from the mean of the saved workers, with worker 0's optimizer.")
    elif len(saved.folders) > 1:
        _log("Training continues from the saved worker 0.")
    return scratch / "universal"


def _convert(saved: Saved, scratch: Path, takes_mean: bool) -> None:
    found = len(list((scratch / "zero").glob(OPTIMIZER_FILES)))
    if found != saved.shards:
        raise FileNotFoundError(f"the nodes have {found} of its {saved.shards} optimizer files")
    conversion.convert(scratch / "zero", scratch / "universal")
    if takes_mean:
        conversion.replace_weights(scratch / "universal", mean_of_workers(saved.folders))


def _has_other_models(saved: Saved) -> bool:
    """Return whether all saved workers are on this disk, and are not just links to worker 0."""
    workers = [list(folder.glob(OPTIMIZER_FILES)) for folder in saved.folders]
    distinct = {file.stat().st_ino for files in workers for file in files}
    return all(len(files) == saved.shards for files in workers) and len(distinct) > saved.shards


def _writable_folder(preferred: Path) -> Path:
    """Prefer the checkpoint's disk, which is large and often shared, to the temporary folder."""
    if os.access(preferred, os.W_OK) and not _PATTERN_CHARACTERS.search(str(preferred)):
        return preferred
    return Path(tempfile.gettempdir())


def _is_first_to_create(folder: Path) -> bool:
    try:
        folder.mkdir(mode=0o700)
    except FileExistsError:
        return False
    return True


def _collect(saved: Saved, target: Path | None) -> None:
    """Link worker 0's files into ``target``, and fetch those on other nodes' disks; collective."""
    folder = saved.folders[0].resolve()
    files = [*folder.glob(MODEL_FILES), *folder.glob(OPTIMIZER_FILES)]
    # A job with more ranks may have left further shards under this tag.
    own = {file.name: file.stat().st_size for file in files if _shard(file) < saved.shards}
    listings = all_gather(own)
    for name in sorted(set().union(*listings)):
        holders = [rank for rank, listing in enumerate(listings) if name in listing]
        if target is not None and name in own:
            _link(folder / name, target / name)
        if len(holders) < len(listings):
            copy_to = None if target is None or name in own else target / name
            _broadcast_file(folder / name, listings[holders[0]][name], holders[0], copy_to)


def _shard(file: Path) -> int:
    found = re.search(r"zero_pp_rank_(\d+)", file.name)
    return int(found[1]) if found else 0


def _link(file: Path, link: Path) -> None:
    try:
        link.symlink_to(file)
    except OSError:  # the file system has no symbolic links
        shutil.copyfile(file, link)


def _broadcast_file(file: Path, size: int, sender: int, copy_to: Path | None) -> None:
    for start in range(0, size, _CHUNK_BYTES):
        chunk = [b""]
        if dist.get_rank() == sender:
            with file.open("rb") as source:
                source.seek(start)
                chunk = [source.read(_CHUNK_BYTES)]
        dist.broadcast_object_list(chunk, sender)
        if copy_to is not None:
            with copy_to.open("ab") as target:
                target.write(chunk[0])


@contextmanager
def _failing_together(saved: Saved) -> Iterator[None]:
    """Wait for all ranks after the block, and raise on all of them if it has failed on one."""
    cause = None
    try:
        yield
    except Exception as error:
        cause = error
    reasons = all_gather(cause and f"{type(cause).__name__}: {cause}")
    if any(reasons):
        size = advice(f'"replica_size": {saved.shards}', f"--replica-size {saved.shards}")
        raise RuntimeError(
            f"{saved.folders[0]} is sharded otherwise than this job, and could not be converted "
            f"({next(filter(None, reasons))}); resume with {size}, which needs no conversion"
            + advice(", or pass load_optimizer_states=False")
        ) from cause


def _load_module(
    engine: Any, folder: Path, supplement: conversion.Supplement, options: dict[str, Any]
) -> None:
    """Load the buffers and frozen weights, which DeepSpeed skips in a universal checkpoint."""
    if engine.zero_optimization_stage() == 3:
        engine.optimizer.checkpoint_event_prologue()  # releases gathered parameters
    model = conversion.read_lazily(min(folder.glob(MODEL_FILES)))
    strict = options.get("load_module_strict", True)
    engine.load_module_state_dict(
        {"module": model["module"]}, strict, options.get("custom_load_fn")
    )
    for name, parameter in engine.module.named_parameters():
        if name in supplement.frozen:
            parameter.all_gather()
            parameter.data.copy_(supplement.frozen[name])
            parameter.partition(has_been_updated=True)


def _restore_optimizer(engine: Any, supplement: conversion.Supplement) -> None:
    """Give the state its own keys again, and each parameter group its own settings and step.

    At stage 3 DeepSpeed has given all groups the first one's settings, and one shared tensor for
    the step, which torch's optimizers would advance once for each group.
    """
    optimizer = engine.optimizer.optimizer
    for group, settings in zip(optimizer.param_groups, supplement.groups, strict=True):
        group.update(copy.deepcopy(settings), params=group["params"])
    on_device = any(each.get("fused") or each.get("capturable") for each in supplement.groups)
    for master, loaded in list(optimizer.state.items()):
        state = copy.deepcopy(supplement.scalars)
        if on_device and torch.is_tensor(state.get("step")):
            state["step"] = state["step"].to(master.device)
        if "exp_avg" in loaded:  # Adagrad also keeps unused state for the model's own parameters
            moments = {key: loaded[name] for key, name in supplement.moments.items()}
            optimizer.state[master] = state | moments
    if hasattr(engine.optimizer, "_link_all_hp_params"):
        # DeepSpeed 0.19.0 has pointed each parameter's view of its master weights at a moment.
        engine.optimizer._link_all_hp_params()
        engine.optimizer._hp_optimizer_states_linked = False


def _log(text: str) -> None:
    if dist.get_rank() == 0:
        LOG.info("consensus_opt: %s", text)
