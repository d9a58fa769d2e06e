"""Tells which files in the folder of a tag belong to its latest save.

Plain DeepSpeed overwrites only worker 0's files, and only as many as it needs. So worker 0's model
decides which save the folder holds. All other files must carry the same *mark*, which is the ID
that a save writes into each of its files.

Each rank reads worker 0's marks and those of its own worker, so ranks agree without a message.
"""

import re
from pathlib import Path
from typing import Any, NamedTuple
from warnings import warn
from zipfile import is_zipfile

import torch

from consensus_opt.checkpoint.files import intact, stand_in
from consensus_opt.checkpoint.marks import NO_MARK, mark_of
from consensus_opt.engines.deepspeed.checkpoints import layout
from consensus_opt.engines.deepspeed.checkpoints.failures import on_all_ranks
from consensus_opt.engines.deepspeed.library import all_gather
from consensus_opt.migrations import deepspeed_folders

MODEL_FILES = "*mp_rank_00_model_states.pt"
OPTIMIZER_FILES = "*zero_pp_rank_*_optim_states.pt"
_SHARD = re.compile(r"(?:zero_pp|consensus)_rank_(\d+)")
_MODEL = re.compile(r"(replica\.)?(zero_pp_rank_\d+_)?mp_rank_\d+_model_states\.pt")


class WorkerFiles(NamedTuple):
    """The files in a worker's folder.

    Attributes:
        mark: The mark (the ID of the save) in the worker's model file.
        unused: Files of other saves that the model's save does not need.
        foreign: Files of other saves in the place of files that it needs.
    """

    folder: Path
    mark: int
    unused: frozenset[Path]
    foreign: list[Path]


def read_lazily(file: Path) -> Any:
    """Unpickle a file as DeepSpeed does, but read its tensors only when they are used."""
    file = intact(file, with_tensors=False)
    try:
        return torch.load(file, map_location="cpu", weights_only=False, mmap=is_zipfile(file))
    except RuntimeError:  # some network file systems cannot map files
        return torch.load(file, map_location="cpu", weights_only=False)


def read_shard(folder: Path, rank: int) -> Any:
    """Return the state dict of ZeRO's optimizer that a rank has saved."""
    (file,) = folder.glob(f"*zero_pp_rank_{rank}_mp_rank_00_optim_states.pt")
    return read_lazily(file)["optimizer_state_dict"]


def shard_of(file: Path) -> int:
    """Return the rank inside its worker that has written a file."""
    found = _SHARD.search(file.name)
    return int(found[1]) if found else 0


def model_file(folder: Path) -> Path | None:
    """Return the first file of a worker's model; the latest, if stages have saved several."""
    files = [file for file in layout.saved_files(folder) if _MODEL.fullmatch(file.name)]
    return max(files, key=lambda file: (-shard_of(file), file.stat().st_mtime_ns), default=None)


def first_model(folders: list[Path]) -> Any:
    """Return what the model file of the first worker on this disk holds; empty without one."""
    file = next(filter(None, map(model_file, folders)), None)
    return {} if file is None else read_lazily(file)


def of_worker(folders: list[Path], worker: int, reads_shards: bool = True) -> WorkerFiles | None:
    """Return the files that a worker loads: worker 0's, if its own are of another save.

    If its own are missing, it loads those of any worker on this disk.
    """
    first = _first(folders, reads_shards)
    folder = folders[worker % len(folders)]
    if first is not None and folder == first.folder:
        return first
    if first is not None and _is_overwritten(folders):
        _warn([folder], first, "this worker loads the files of worker 0")
        return first
    if len(folders) > 1:
        if model_file(folder) is None and (present := list(filter(model_file, folders))):
            folder = stand_in(folder, present, worker)
        layout.check_present(folder)
    own = _survey(folder, reads_shards)
    if first is None or own is None:
        return own and _whole(own)
    if own.foreign or own.mark != first.mark:
        _warn([folder], first, "this worker loads the files of worker 0")
        return first
    return own


def of_all_workers(folders: list[Path]) -> list[WorkerFiles]:
    """Return the files of worker 0, and of each other worker that is of the same save."""
    layout.check_present(folders[0])
    workers = [_first(folders, reads_shards=True)]
    if not _is_overwritten(folders):
        for folder in folders[1:]:
            layout.check_present(folder)
            workers.append(_survey(folder, reads_shards=True))
    first, *others = filter(None, workers)
    kept = [first, *(other for other in others if other.mark == first.mark and not other.foreign)]
    if len(kept) < len(folders):
        stale = sorted(set(folders).difference(worker.folder for worker in kept))
        _warn(stale, first, "they are left out")
    for worker in kept:
        for file in _loaded(worker.folder, reads_shards=True) - worker.unused:
            intact(file)
    return kept


def check_files(files: WorkerFiles, shard: int, reads_shards: bool) -> None:
    """Raise if a file that a rank of this worker loads is damaged."""
    for file in sorted(_loaded(files.folder, reads_shards) - files.unused):
        if shard_of(file) == shard or not _SHARD.search(file.name):
            intact(file)


def check_other_workers(folders: list[Path], reads_shards: bool) -> None:
    """Raise if any worker's file is damaged, as far as that shows without its tensors."""
    for folder in folders[1:]:
        for file in sorted(_loaded(folder, reads_shards)):
            intact(file, with_tensors=False)


def _loaded(folder: Path, reads_shards: bool) -> set[Path]:
    files = layout.saved_files(folder)
    return {file for file in files if reads_shards or not file.match("*_optim_states.pt")}


def compare_disks(root: Path, tag: str) -> None:
    """Raise on all ranks if the disks of the nodes hold different saves, or none; collective."""
    with on_all_ranks(f"load {root / tag}"):
        folders = layout.worker_folders(root, tag)
        model = first_model(folders)
    marks = all_gather(mark_of(model) if model else None)
    found = {mark: rank for rank, mark in enumerate(marks) if mark is not None}
    if found and None in marks:
        raise FileNotFoundError(
            f"rank {marks.index(None)} finds no worker's files in {folders[0]}; copy {root} to its "
            "node from any remaining worker"
        )
    if len(found) > 1:
        raise RuntimeError(
            f"{folders[0]} holds different saves on the disks of ranks {sorted(found.values())}; "
            "copy the files of one save to all nodes, or pass an earlier tag"
        )


def _first(folders: list[Path], reads_shards: bool) -> WorkerFiles | None:
    """Return worker 0's files, unless they are on another node's disk."""
    first = _survey(folders[0], reads_shards)
    if first is not None and _is_overwritten(folders):
        first = first._replace(unused=first.unused.union(first.folder.glob("consensus_rank_*.pt")))
    return first and _whole(first)


def _survey(folder: Path, reads_shards: bool) -> WorkerFiles | None:
    """Compare the marks of a worker's files with that of its model."""
    leading = model_file(folder)
    if leading is None:
        return None
    model = read_lazily(leading)
    mark = mark_of(model)
    files = set(layout.saved_files(folder))
    needed = {file for file in files if _is_needed(file, leading, model)}
    compared = needed & _loaded(folder, reads_shards)
    others = {file for file in compared - {leading} if mark_of(read_lazily(file)) != mark}
    present = {_role(file) for file in needed - others}
    foreign = [file for file in sorted(others) if _role(file) not in present]
    if mark == NO_MARK:  # plain DeepSpeed has no state of consensus to put in their place
        foreign = [file for file in foreign if not file.match("consensus_rank_*")]
    return WorkerFiles(folder, mark, frozenset(files - needed | others), foreign)


def _is_needed(file: Path, leading: Path, model: dict[str, Any]) -> bool:
    """Return whether the save of this model has written a file of this name."""
    if shard_of(file) >= model.get("dp_world_size", 1):
        return False
    is_sharded = "zero_pp_rank" in file.name
    if _MODEL.fullmatch(file.name):
        return is_sharded == ("zero_pp_rank" in leading.name)
    return not is_sharded or model.get("param_shapes", ()) is not None


def _role(file: Path) -> str:
    """Return a file's name without what differs between saves that write the same shard."""
    return file.name.removeprefix(layout.PREFIX).removeprefix("bf16_")


def _is_overwritten(folders: list[Path]) -> bool:
    """Return whether plain DeepSpeed has saved over worker 0, which leaves no mark."""
    state_file = layout.state_file(folders[0], 0)
    model = first_model(folders[:1])
    if len(folders) == 1 or mark_of(model) != NO_MARK or not (model and state_file.is_file()):
        return False
    state = read_lazily(state_file)
    other = first_model(folders[1:])
    is_marked = mark_of(state) != NO_MARK
    return is_marked or deepspeed_folders.is_overwritten_without_marks(model, state, other)


def _whole(files: WorkerFiles) -> WorkerFiles:
    """Return these files, or raise if a file that they need is from another save."""
    if files.foreign:
        raise RuntimeError(
            f"{files.foreign[0]} is of another save than the model beside it: a save over this tag "
            "was interrupted, or files were copied into it; restore the whole folder of the tag, "
            "or pass an earlier tag"
        )
    return files


def _warn(stale: list[Path], first: WorkerFiles, consequence: str) -> None:
    warn(
        f"the files in {', '.join(map(str, stale))} are of another save than those in "
        f"{first.folder}, as after a job without consensus has saved there; {consequence}",
        stacklevel=1,
    )
