"""Loads a ZeRO checkpoint that is sharded over another number of ranks than the engine.

One rank for each disk collects links to all saved shards in a temporary folder, and fetches those
that are on other nodes' disks. Each rank cuts its new shard out of them. The new shards are then
compared with the saved files, which are only read.

If the saved workers differ, the job continues from their mean weights, with worker 0's optimizer
state and buffers. If their files are on node-local disks, it continues from worker 0.
"""

import os
import shutil
import tempfile
from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from inspect import getmembers, isclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
lazy from deepspeed.runtime.fp16 import loss_scaler
lazy from deepspeed.runtime.zero.config import ZeroStageEnum
lazy from deepspeed.utils.tensor_fragment import fragment_address

from consensus_opt.advice import advice
from consensus_opt.checkpoint import drafts
from consensus_opt.checkpoint.files import allowing_numpy, stand_in
from consensus_opt.checkpoint.marks import new_mark
from consensus_opt.engines.deepspeed.checkpoints import (
    checksums,
    layout,
    new_shards,
    saves,
    shards,
)
from consensus_opt.engines.deepspeed.checkpoints.failures import deferring, on_all_ranks
from consensus_opt.engines.deepspeed.checkpoints.saves import MODEL_FILES, OPTIMIZER_FILES
from consensus_opt.engines.deepspeed.library import all_gather, device_of_messages
from consensus_opt.errors import PeerError
from consensus_opt.log import LOG
from consensus_opt.transports import plain_values

_CHUNK_BYTES = 2**26


class Saved(NamedTuple):
    """A ZeRO checkpoint that needs a conversion.

    Attributes:
        folders: The folder of each saved worker.
        shards: The number of shards of each worker.
        names: The keys of the saved model's state dict.
        loads_optimizer: False if the job wants only the weights.
    """

    folders: list[Path]
    shards: int
    names: frozenset[str]
    loads_optimizer: bool = True


class Loaded(NamedTuple):
    """What ``load_checkpoint`` returns, and the checksums of what the saved files hold."""

    path: str
    client_state: dict[str, Any]
    contents: checksums.Contents


def loads_optimizer(options: dict[str, Any]) -> bool:
    """Return whether ``load_checkpoint(**options)`` loads the optimizer's state."""
    return not options.get("load_module_only") and bool(options.get("load_optimizer_states", True))


def find_other_sharding(engine: Any, root: Path, tag: Any, options: dict[str, Any]) -> Saved | None:
    """Return the checkpoint if it has to be converted for ``load_checkpoint(**options)``."""
    if tag is not None and engine.use_node_local_storage():
        saves.compare_disks(root, str(tag))  # raises unless all ranks see the same save
    # Below stage 3 the model's file has the whole weights, which need no conversion.
    needs_shards = loads_optimizer(options) or engine.zero_optimization_stage() == 3
    loads_shards = engine.zero_optimization() and needs_shards
    if tag is None or not loads_shards or engine.load_universal_checkpoint():
        return None
    folders = layout.worker_folders(root, str(tag))
    model = saves.first_model(folders)
    if not model.get("param_shapes") or model["dp_world_size"] == engine.seq_dp_world_size:
        return None
    first = min(all_gather(next(m for m, folder in enumerate(folders) if saves.model_file(folder))))
    if first > 0:
        folders = [stand_in(folders[0], [folders[first]], 0)]
    return Saved(
        folders, model["dp_world_size"], frozenset(model["module"]), loads_optimizer(options)
    )


def load(
    engine: Any, plain_load: Callable[..., Any], saved: Saved, options: dict[str, Any]
) -> Loaded:
    """Convert and load a checkpoint; collective."""
    _log(
        f"{saved.folders[0]} is converted, because ZeRO's number of shards changes from "
        f"{saved.shards} to {engine.seq_dp_world_size}."
    )
    with refusing(saved):
        if engine.has_moe_layers:
            raise ValueError("a conversion does not know the experts of MoE layers")
    with ExitStack() as stack:
        folder = _collected(saved, stack)
        if saved.loads_optimizer:
            contents = contents_of(folder, saved.shards, saved)
            with refusing(saved):
                shard = new_shards.own_shard(engine, folder)
            path, client_state = new_shards.load(engine, plain_load, folder, shard, options)
            with refusing(saved):
                new_shards.compare(engine, contents)
        else:
            contents = {}
            with refusing(saved):
                parts = new_shards.saved_weights(engine, folder)
            path, client_state = new_shards.load_weights(engine, plain_load, folder, parts, options)
            all_gather(True)  # the folder is removed next, and slower ranks may still be reading it
    return Loaded(str(saved.folders[0] / Path(path).name), client_state, contents)


def contents_of(folder: Path, count: int, saved: Saved) -> checksums.Contents:
    """Return the checksums of a folder with ``count`` shards; collective.

    The ranks divide the shards among themselves for reading.
    """
    with refusing(saved):
        turns = range(dist.get_rank(), count, dist.get_world_size())
        own = {shard: checksums.of_files(folder, shard) for shard in turns}
    with refusing(saved):
        found = ChainMap(*all_gather(own, checksums.Entry, checksums.Checksum))
        return checksums.joined(found[shard] for shard in range(count))


def _collected(saved: Saved, stack: ExitStack) -> Path:
    """Return a folder with all shards, which exists until the stack is closed; collective."""
    mark = max(all_gather(new_mark()))
    with refusing(saved):
        home = _writable_folder(saved.folders[0].resolve().parent)
        draft = drafts.Draft(home, f"conversion-{mark:x}", mark)
        lock = stack.enter_context(draft.locked())
    with refusing(saved):
        collects = draft.locks()[0] == lock
        if collects:
            draft.path.mkdir(mode=0o700)
            stack.callback(draft.remove)
            drafts.clear_killed_saves(draft)
    with refusing(saved) as errors:
        _collect(saved, draft.path if collects else None, errors)
    with refusing(saved):
        workers = _differing_workers(saved) if collects else []
        if collects:
            _check_collected(saved, draft.path)
    takes_mean = all(all_gather(not collects or len(workers) > 1))
    if takes_mean:
        with refusing(saved):
            for files in zip(*workers, strict=True):
                _write_mean(files, draft.path / files[0].name)
        optimizer = ", with worker 0's optimizer" * saved.loads_optimizer
        _log(f"Training continues from the mean of the saved workers{optimizer}.")
    elif len(saved.folders) > 1:
        _log("Training continues from the saved worker 0.")
    return draft.path


def _check_collected(saved: Saved, folder: Path) -> None:
    """Keep only the links to the files of the latest save; raise unless they are all there."""
    for file in saves.of_all_workers([folder])[0].unused:
        file.unlink()
    found = len(list(folder.glob(OPTIMIZER_FILES)))
    if found != saved.shards:
        raise FileNotFoundError(f"the nodes have {found} of its {saved.shards} optimizer files")


def _differing_workers(saved: Saved) -> list[list[Path]]:
    """Return each worker's shards, if they are all on this disk and not just links to worker 0."""
    if len(saved.folders) == 1 or not all(map(saves.model_file, saved.folders)):
        return []
    workers = [
        sorted(set(worker.folder.glob(OPTIMIZER_FILES)) - worker.unused, key=saves.shard_of)
        for worker in saves.of_all_workers(saved.folders)
    ]
    distinct = {file.stat().st_ino for files in workers for file in files}
    are_whole = all(len(files) == saved.shards for files in workers)
    return workers if are_whole and len(distinct) > saved.shards else []


@torch.no_grad()
def _write_mean(files: Sequence[Path], link: Path) -> None:
    """Replace the link to worker 0's shard by a file with the mean of the workers' masters."""
    first = saves.read_lazily(files[0])
    means = shards.masters(first["optimizer_state_dict"])
    for count, file in enumerate(files[1:], 2):
        for i, own in enumerate(shards.masters(saves.read_lazily(file)["optimizer_state_dict"])):
            means[i] = own.where(own == means[i], means[i].lerp(own, 1 / count))  # masks hold inf
    link.unlink()
    torch.save(first, link)


def _writable_folder(preferred: Path) -> Path:
    """Prefer the checkpoint's disk, which is large and often shared, to the temporary folder."""
    with suppress(OSError), tempfile.TemporaryDirectory(prefix=".", dir=preferred) as trial:
        os.chmod(trial, 0o700)  # a bucket refuses this, and would need copies in place of links
        return preferred
    return Path(tempfile.gettempdir())


def _collect(saved: Saved, target: Path | None, errors: list[Exception]) -> None:
    """Link worker 0's files into ``target``, and fetch those on other nodes' disks; collective."""
    folder = saved.folders[0].resolve()
    files = [*folder.glob(MODEL_FILES), *folder.glob(OPTIMIZER_FILES)]
    # A job with more ranks may have left further shards under this tag.
    files = [file for file in files if saves.shard_of(file) < saved.shards]
    own = {}
    with deferring(errors):
        own = {file.name: file.stat().st_size for file in files}
    listings = all_gather(own)
    for name in sorted(set().union(*listings)):
        holders = [rank for rank, listing in enumerate(listings) if name in listing]
        plain_name = Path(name).name.removeprefix(layout.PREFIX)
        if target is not None and name in own:
            with deferring(errors):
                _link(folder / name, target / plain_name)
        if len(holders) < len(listings):
            copy_to = None if target is None or name in own else target / plain_name
            _broadcast_file(folder / name, listings[holders[0]][name], holders[0], copy_to, errors)
            if copy_to is not None and not errors:
                with deferring(errors):
                    _check_fetched(copy_to)


def _link(file: Path, link: Path) -> None:
    try:
        link.symlink_to(os.path.relpath(file, link.parent.resolve()))  # mount points may differ
    except OSError:  # the file system has no symbolic links
        shutil.copy2(file, link)


def _broadcast_file(
    file: Path, size: int, sender: int, copy_to: Path | None, errors: list[Exception]
) -> None:
    for start in range(0, size, _CHUNK_BYTES):
        chunk = torch.zeros(min(_CHUNK_BYTES, size - start), dtype=torch.uint8, device="cpu")
        if dist.get_rank() == sender:
            with deferring(errors), file.open("rb") as source:
                source.seek(start)
                source.readinto(chunk.numpy().data)
        chunk = chunk.to(device_of_messages())
        dist.broadcast(chunk, sender)
        if copy_to is not None and not errors:
            with deferring(errors), copy_to.open("ab") as target:
                target.write(chunk.cpu().numpy().data)


def _check_fetched(file: Path) -> None:
    """Raise if another node's file holds more than plain types and DeepSpeed's own classes."""
    scalers = [kind for name, kind in getmembers(loss_scaler, isclass) if "LossScale" in name]
    with file.open("rb") as fetched, allowing_numpy():
        plain_values.read(fetched, ZeroStageEnum, fragment_address, *scalers, device="meta")


@contextmanager
def refusing(saved: Saved) -> Iterator[list[Exception]]:
    """Wait for all ranks after the block, and refuse the conversion on all if one has failed.

    The block may add errors to the yielded list.
    """
    try:
        with on_all_ranks("convert the checkpoint") as errors:
            yield errors
    except PeerError:
        raise
    except Exception as error:
        reason = error if isinstance(error, RuntimeError | ValueError) else repr(error)
        size = advice(f'"replica_size": {saved.shards}', f"--replica-size {saved.shards}")
        alternative = advice(", or pass load_optimizer_states=False") * saved.loads_optimizer
        raise RuntimeError(
            f"{saved.folders[0]} is sharded otherwise than this job, and could not be converted "
            f"({reason}); its files are unchanged, so resume with {size}, "
            f"which needs no conversion{alternative}"
        ) from error


def _log(text: str) -> None:
    if dist.get_rank() == 0:
        LOG.info("consensus_opt: %s", text)
