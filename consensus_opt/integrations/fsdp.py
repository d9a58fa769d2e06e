"""FSDP2: ``fully_shard`` inside a replica, consensus between replicas.

::

    mesh = init_device_mesh("cuda", (nodes, gpus), mesh_dim_names=("replica", "shard"))
    fully_shard(model, mesh=mesh["shard"])          # gradients stay inside the replica
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = fsdp.consensus(model, optimizer, dppf(period=4), mesh)

Each rank exchanges the pieces that it holds, the local tensors of the parameters, with the ranks
that hold the same pieces of the other replicas. Whatever a round or ``averaged()`` changes,
parameters that were gathered before it are dropped.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.state_dict import (
    get_model_state_dict,
    get_optimizer_state_dict,
    get_state_dict,
    set_model_state_dict,
)
from torch.distributed.checkpoint.state_dict_loader import load as load_state
from torch.distributed.checkpoint.state_dict_saver import save as save_state
from torch.distributed.checkpoint.utils import _DistWrapper
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, Shard

from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.checkpoint import files, model_state
from consensus_opt.integrations import worker_checkpoints
from consensus_opt.methods import Method
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, raise_on_all_ranks


class FullyShardedEngine(Engine):
    """An optimizer over the pieces of parameters that ``fully_shard`` has split.

    Args:
        optimizer: The optimizer.
        model: The module, which gathers parameters for a while.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
        super().__init__(optimizer)
        self._model = model

    def refresh(self) -> None:
        """Drop gathered parameters, which are not those of the pieces any more."""
        for module in self._model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()


def consensus(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    method: Method,
    mesh: DeviceMesh,
    *,
    replicate: str = "replica",
    shard: str = "shard",
    timeout: float | None = None,
    **options: Any,
) -> ConsensusOptimizer:
    """Wrap the optimizer of a sharded model; a collective call.

    Args:
        model: The module, after ``fully_shard(model, mesh=mesh[shard])``.
        optimizer: Any optimizer over its parameters, made after that.
        method: What to do, for example ``dppf()``.
        mesh: The device mesh of all ranks, with two named dimensions.
        replicate: Its dimension along which replicas differ.
        shard: Its dimension along which a replica is sharded.
        timeout: Seconds to wait for a peer.
        options: Further arguments of :class:`~consensus_opt.ConsensusOptimizer`.

    Raises:
        ValueError: If the mesh lacks a dimension, or parameters are not sharded along ``shard``.
        RankMismatchError: On every rank, if ranks differ in method or parameters.
    """
    names = mesh.mesh_dim_names or ()
    if len(names) != 2 or {*names} != {replicate, shard}:
        raise ValueError(
            f"the mesh has the dimensions {names}, and needs {replicate!r} and {shard!r}; write "
            "init_device_mesh('cuda', (nodes, gpus), mesh_dim_names=('replica', 'shard')), or name "
            "its dimensions with replicate= and shard="
        )
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            _check(parameter, mesh[shard], shard)
    across = TorchTransport(mesh[replicate].get_group(), timeout)
    inside = TorchTransport(mesh[shard].get_group(), timeout)
    return ConsensusOptimizer(
        optimizer,
        method,
        model=model,
        transport=across,
        shards=inside,
        timeout=timeout,
        engine=FullyShardedEngine(optimizer, model),
        **options,
    )


@contextmanager
def _in_subgroups() -> Iterator[None]:
    """Mend checkpoints of torch 2.6, which send to global rank 0 in place of the group's first."""
    wrapper: Any = _DistWrapper
    usual = wrapper.__init__

    def mended(self: Any, group: Any, *arguments: Any) -> None:
        usual(self, group, *arguments)
        self.coordinator_rank = dist.get_global_rank(group, 0)

    wrapper.__init__ = mended if torch.__version__.startswith("2.6.") else usual
    try:
        yield
    finally:
        wrapper.__init__ = usual


@_in_subgroups()
def save(folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer) -> Path:
    """Save model, optimizer and consensus with ``torch.distributed.checkpoint``; collective.

    Each replica has a folder of its own, ``FOLDER/replica_R``, because replicas differ between
    rounds. Frozen tensors that all replicas have alike are in the first folder alone. To ship one
    model, save it inside ``with optimizer.averaged():``.

    Returns:
        The folder of this replica.
    """
    optimizer.mean_model.check_absent("fsdp.save()")
    shards, others = optimizer.workers.shards, _replicas_in_step(optimizer)
    place = worker_checkpoints.folder(folder, optimizer.transport.rank)
    states, parameters = get_state_dict(model, optimizer.inner)
    frozen = _common(states, optimizer, others)
    if optimizer.transport.rank > 0:
        states = {name: value for name, value in states.items() if name not in frozen}
    blob = io.BytesIO()
    torch.save(optimizer.state_dict()[KEY], blob)
    state = {"model": states, "optimizer": parameters, f"{KEY}_{shards.rank}": blob.getvalue()}
    with (
        raise_on_all_ranks(shards, f"write {place}"),
        raise_on_all_ranks(others, f"write {folder}"),
    ):
        try:
            save_state(state, checkpoint_id=place, process_group=_group(shards))
        except CheckpointException as error:  # is no Exception
            raise RuntimeError(str(error)) from error
        if (optimizer.transport.rank, shards.rank) == (0, 0):
            worker_checkpoints.note(folder, optimizer.transport.size)
    return place


@_in_subgroups()
def load(folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer) -> None:
    """Load what :func:`save` saved; collective.

    With as many replicas, of as many pieces, training continues with the same bits. Where fewer
    replicas were saved, replica m loads number m modulo them; a replica of other pieces is put
    together anew.

    Raises:
        FileNotFoundError: If there is no such state.
    """
    optimizer.mean_model.check_absent("fsdp.load()")
    saved = worker_checkpoints.saved(folder)
    if not saved:
        raise FileNotFoundError(
            f"{folder} holds no {worker_checkpoints.folder('', 0)}; give the folder that was "
            "given to consensus_opt.integrations.fsdp.save, on a disk that every rank sees"
        )
    place = worker_checkpoints.folder(folder, optimizer.transport.rank % saved)
    metadata, shards = FileSystemReader(place).read_metadata(), optimizer.workers.shards
    _load_model(model, place, worker_checkpoints.folder(folder, 0), _group(shards))
    pieces = sum(key.startswith(f"{KEY}_") for key in metadata.state_dict_metadata)
    own = f"{KEY}_{shards.rank % pieces}"
    inner: Any = get_optimizer_state_dict(model, optimizer.inner)
    names = [name for group in inner["param_groups"] for name in group.pop("params")]
    held = (p for group in optimizer.param_groups for p in group["params"])
    _fit_to_saved(inner, dict(zip(names, held, strict=True)), metadata)
    state: dict[str, Any] = {"optimizer": inner, own: b""}
    load_state(state, checkpoint_id=place, process_group=_group(shards))
    # Numbered here, because torch's set_state_dict drops the state of frozen parameters.
    inner, numbered = state["optimizer"], optimizer.inner.state_dict()
    numbered["state"] = {i: inner["state"][n] for i, n in enumerate(names) if n in inner["state"]}
    for group, options in zip(numbered["param_groups"], inner["param_groups"], strict=True):
        group.update(options)
    optimizer.load_state_dict({**numbered, KEY: files.read(io.BytesIO(state[own]))})


def _load_model(model: nn.Module, place: Path, first: Path, group: Any) -> None:
    """Load a replica's model, and from the first replica what that one saved for all."""
    own, shared = (FileSystemReader(p).read_metadata().state_dict_metadata for p in (place, first))
    shapes = {
        key.removeprefix("model."): torch.zeros((), dtype=entry.properties.dtype).expand(entry.size)
        for key, entry in (shared | own).items()
        if key.startswith("model.") and isinstance(entry, TensorStorageMetadata)
    }
    model_state.resize_buffers(model, shapes)
    states, omitted = get_model_state_dict(model), shared.keys() - own.keys()
    frozen = {name: states.pop(name) for name in [*states] if f"model.{name}" in omitted}
    for part, source in (states, place), (frozen, first):
        if part:
            load_state({"model": part}, checkpoint_id=source, process_group=group)
    set_model_state_dict(model, states | frozen)


def _fit_to_saved(inner: dict[str, Any], parameters: dict[str, Tensor], metadata: Metadata) -> None:
    """Give an optimizer's state dict the entries that were saved: torch loads only into those.

    A new optimizer has others where parameters were unused, or frozen in the course of training.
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
    """Return what a saved entry can be loaded into: sharded, if it has the parameter's shape."""
    if not isinstance(entry, TensorStorageMetadata):
        return None
    if parameter is not None and parameter.shape == entry.size:
        return torch.zeros_like(parameter, dtype=entry.properties.dtype)
    return torch.zeros(entry.size, dtype=entry.properties.dtype)


def _replicas_in_step(optimizer: ConsensusOptimizer) -> Transport:
    """Return the replicas that are sure to save now: inside ``join()`` only this one."""
    try:
        optimizer.workers.check_outside_join("fsdp.save()")
    except RuntimeError:
        return SoloTransport()
    return optimizer.connect()


def _common(states: dict[str, Any], optimizer: ConsensusOptimizer, others: Transport) -> set[str]:
    """Return the names of the frozen tensors of which all replicas have the same pieces."""
    if others.size == 1:
        return set()
    pieces = {name: v.to_local() for name, v in states.items() if isinstance(v, DTensor)}
    held = (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad)
    alike = model_state.common(pieces, others, keep=(p.to_local() for p in held))
    votes = gather_numbers(optimizer.workers.shards, [name in alike for name in pieces])
    return {name for name, agreed in zip(pieces, votes.all(0), strict=True) if agreed}


def _group(transport: Transport) -> dist.ProcessGroup | None:
    assert isinstance(transport, TorchTransport)
    group: dist.ProcessGroup | None = transport.group
    return group


def _check(parameter: Tensor, mesh: DeviceMesh, shard: str) -> None:
    """Raise ``ValueError`` for a parameter that is not split over just the ranks of ``mesh``."""
    ranks = dist.get_process_group_ranks(mesh.get_group())
    if not isinstance(parameter, DTensor):
        given = "is not sharded"
    elif parameter.device_mesh.mesh.flatten().tolist() != ranks:
        lies = parameter.device_mesh.mesh.flatten().tolist()
        given = f"lies on the ranks {lies} and not on those of this replica, {ranks}"
    elif not isinstance(parameter.placements[0], Shard):
        given = f"is placed as {parameter.placements}"
    else:
        return
    raise ValueError(
        f"a parameter of shape {tuple(parameter.shape)} {given}; consensus between replicas takes "
        f"parameters that are sharded along {shard!r} alone; write fully_shard(model, "
        f"mesh=mesh[{shard!r}]), without ignored_params, and make the optimizer after it"
    )
