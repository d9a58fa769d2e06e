"""Saves and loads the replicas of a sharded model through ``torch.distributed.checkpoint``."""

import io
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.state_dict import (
    get_model_state_dict,
    get_optimizer_state_dict,
    get_state_dict,
    set_model_state_dict,
)
from torch.distributed.checkpoint.state_dict_loader import load as load_state
from torch.distributed.checkpoint.state_dict_saver import save as save_state
from torch.distributed.tensor import DTensor

from consensus_opt.checkpoint import files, folders, model_state
from consensus_opt.engines.fsdp import replica_folders
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.worker.handshake import Call, common


def save(folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer) -> Path:
    """Save model, optimizer and method state with ``torch.distributed.checkpoint``; collective.

    Each replica has a folder of its own, ``FOLDER/replica_R``, because replicas differ between
    rounds. Replicas on the first one's disk leave out the frozen tensors that all have in common.
    To export one model, save its state dict inside ``with optimizer.averaged():``.

    Returns:
        The folder of this replica.
    """
    optimizer.mean_model.check_absent("fsdp.save()")
    shards, others = optimizer.workers.shards, _begin(Call.SAVE, optimizer)
    states, optimizer_state = get_state_dict(model, optimizer.inner)
    frozen = _common(states, optimizer, others)
    blob = io.BytesIO()
    torch.save(optimizer.state_dict()[KEY], blob)
    state = {"model": states, "optimizer": optimizer_state, f"{KEY}_{shards.rank}": blob.getvalue()}
    with replica_folders.saving(Path(folder), optimizer, others) as writer:
        sees_first = replica_folders.folder(Path(writer.path).parent, 0).exists()
        if optimizer.transport.rank > 0 and gather_numbers(shards, [sees_first]).all():
            state["model"] = {name: value for name, value in states.items() if name not in frozen}
        try:
            save_state(state, storage_writer=writer, process_group=shards.group)
        except CheckpointException as error:  # it derives from BaseException only
            raise RuntimeError(str(error)) from error
    return replica_folders.folder(folder, optimizer.transport.rank)


def load(folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer) -> None:
    """Load what :func:`save` saved; collective.

    With the same mesh shape, training continues bitwise identically. Otherwise replica m loads
    saved replica ``m % saved_replicas``, resharded if the number of shards differs. A replica whose
    folder is missing loads the first one on its disk.

    Raises:
        FileNotFoundError: If the folder holds no checkpoint.
        RuntimeError: On every rank, if a file is damaged.
    """
    optimizer.mean_model.check_absent("fsdp.load()")
    shards, others = optimizer.workers.shards, _begin(Call.LOAD, optimizer)
    ranks = folders.ranks_of(shards, others)
    folders.before_load(Path(folder), ranks)
    replica = optimizer.transport.rank % replica_folders.count(Path(folder))
    with ranks.together(f"read {folder}"):
        path, first = replica_folders.to_load(Path(folder), replica)
        metadata = replica_folders.read_metadata(path)
        replica_folders.check_values(path, shards)
    replica_folders.compare_disks(first, others)
    _load_model(model, path, first, shards.group)
    saved_shards = sum(key.startswith(f"{KEY}_") for key in metadata.state_dict_metadata)
    own = f"{KEY}_{shards.rank % saved_shards}"
    inner: Any = get_optimizer_state_dict(model, optimizer.inner)
    names = [name for group in inner["param_groups"] for name in group.pop("params")]
    held = (p for group in optimizer.param_groups for p in group["params"])
    _fit_to_saved(inner, dict(zip(names, held, strict=True)), metadata)
    state: dict[str, Any] = {"optimizer": inner, own: b""}
    load_state(state, checkpoint_id=path, process_group=shards.group)
    # Convert names to indices here: torch's set_state_dict drops the state of frozen parameters.
    inner, numbered = state["optimizer"], optimizer.inner.state_dict()
    numbered["state"] = {i: inner["state"][n] for i, n in enumerate(names) if n in inner["state"]}
    for group, options in zip(numbered["param_groups"], inner["param_groups"], strict=True):
        group.update(options)
    optimizer.load_state_dict({**numbered, KEY: files.read(io.BytesIO(state[own]))})


def _load_model(model: nn.Module, path: Path, first: Path, group: Any) -> None:
    """Load a replica's model, with the shared frozen tensors from the first replica's folder."""
    own, shared = (replica_folders.read_metadata(p).state_dict_metadata for p in (path, first))
    shapes = {
        key.removeprefix("model."): torch.zeros((), dtype=entry.properties.dtype).expand(entry.size)
        for key, entry in (shared | own).items()
        if key.startswith("model.") and isinstance(entry, TensorStorageMetadata)
    }
    model_state.resize_buffers(model, shapes)
    states, omitted = get_model_state_dict(model), shared.keys() - own.keys()
    frozen = {name: states.pop(name) for name in [*states] if f"model.{name}" in omitted}
    for part, source in (states, path), (frozen, first):
        if part:
            load_state({"model": part}, checkpoint_id=source, process_group=group)
    set_model_state_dict(model, states | frozen)


def _fit_to_saved(inner: dict[str, Any], parameters: dict[str, Tensor], metadata: Metadata) -> None:
    """Give an optimizer's state dict the entries that were saved: torch loads only into those.

    A new optimizer has different entries if parameters were unused, or frozen during training.
    """
    fresh, inner["state"] = inner["state"], {}
    for key, entry in metadata.state_dict_metadata.items():
        match metadata.planner_data[key]:
            case ("optimizer", "state", name, field, *_) if field in fresh.get(name, ()):
                inner["state"].setdefault(name, {})[field] = fresh[name][field]
            case ("optimizer", "state", name, field) if name in parameters:
                inner["state"].setdefault(name, {})[field] = _empty(entry, parameters[name])
            case ("optimizer", "param_groups", number, field) if field != "params":
                for group in inner["param_groups"][number : number + 1]:
                    group.setdefault(field, _empty(entry))


def _empty(entry: Any, parameter: Tensor | None = None) -> Tensor | None:
    """Return a tensor to load a saved entry into; sharded if it has the parameter's shape."""
    if not isinstance(entry, TensorStorageMetadata):
        return None
    if parameter is not None and parameter.shape == entry.size:
        return torch.zeros_like(parameter, dtype=entry.properties.dtype)
    return torch.zeros(entry.size, dtype=entry.properties.dtype)


def _begin(call: Call, optimizer: ConsensusOptimizer) -> Transport:
    """Check that all ranks make this call; return the transport between the replicas that do."""
    if optimizer.workers.context.join is not None:  # others may be out of data
        return SoloTransport()
    transport = optimizer.connect()
    optimizer.workers.handshake(call)
    return transport


def _common(states: dict[str, Any], optimizer: ConsensusOptimizer, others: Transport) -> set[str]:
    """Return the names of the frozen tensors whose shards are identical on all replicas."""
    if others.size == 1:
        return set()
    local = {name: v.to_local() for name, v in states.items() if isinstance(v, DTensor)}
    held = (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad)
    identical = model_state.common(local, others, keep=(p.to_local() for p in held))
    return set(common([optimizer.workers.shards], identical))
