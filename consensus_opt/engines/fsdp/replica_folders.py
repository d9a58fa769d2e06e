"""The folders in which the replicas of a sharded model save.

Each folder holds a *mark*, which is the ID of the save that has written it.
"""

import io
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from warnings import warn

from torch.distributed.checkpoint.filesystem import FileSystem, FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata

from consensus_opt.checkpoint import copies, drafts, files, folders
from consensus_opt.migrations import interrupted_saves
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_texts

_MARK = "mark"
_COUNT = "workers"
_OF_ONE = re.compile(r"__\d+_\d+\.distcp|\.metadata(\.tmp)?|mark|workers")
_OF_ALL = re.compile(rf"(replica_\d+|{interrupted_saves.REPLICA_FOLDERS})(/({_OF_ONE.pattern}))?")


class _Mount(FileSystem):
    """A disk that may refuse to rename the metadata, which ``torch`` writes last."""

    def rename(self, path: str | os.PathLike[str], new_path: str | os.PathLike[str]) -> None:
        shutil.move(path, new_path, lambda old, new: copies.copy(Path(old), Path(new)))


def folder(parent: str | Path, replica: int) -> Path:
    """Return the folder of a replica."""
    return Path(parent, f"replica_{replica}")


@contextmanager
def saving(
    parent: Path, optimizer: ConsensusOptimizer, others: Transport
) -> Iterator[FileSystemWriter]:
    """Yield the writer of this replica's folder; collective.

    ``others`` connects the replicas that save together. The block may use only the shards' group.
    """
    replica = optimizer.transport.rank
    shards = optimizer.workers.shards
    ranks = folders.ranks_of(shards, others)
    is_alone = others.size < optimizer.transport.size
    place, saved = (folder(parent, replica), _OF_ONE) if is_alone else (parent, _OF_ALL)
    with folders.saving(place, saved, ranks, drafts_inside=not is_alone) as save:
        own = save.target if is_alone else folder(save.target, replica)
        mark = f"step {optimizer.clock}" if is_alone else save.mark
        with ranks.together(f"write {parent}"):
            if shards.rank == 0:
                own.mkdir(exist_ok=True)
                (own / _MARK).write_text(f"{mark}\n")
            if shards.rank == 0 and replica == 0:
                (own / _COUNT).write_text(f"{optimizer.transport.size}\n")
        with ranks.together(f"write {parent}"):
            writer = FileSystemWriter(own)
            writer.fs = _Mount()
            yield writer


def count(parent: Path) -> int:
    """Return the number of saved replicas."""
    parent = drafts.current(parent)
    saved = files.read_number(drafts.current(folder(parent, 0)) / _COUNT)
    saved = saved or max(_numbers(parent), default=-1) + 1
    if not saved:
        raise FileNotFoundError(
            f"{parent} holds no {folder('', 0)}; pass the folder that was "
            "passed to consensus_opt.integrations.fsdp.save, and on a new node copy it from another"
        )
    return saved


def _numbers(parent: Path) -> list[int]:
    """Return the replicas whose folders are on this disk."""
    names = (re.fullmatch(r"replica_(\d+)", path.name) for path in parent.glob("replica_*"))
    return sorted(int(name[1]) for name in names if name)


def to_load(parent: Path, replica: int) -> tuple[Path, Path]:
    """Return the folder to load for a saved replica, and the first one on this disk."""
    numbers = replica, min(_numbers(drafts.current(parent)), default=0)
    own, first = (drafts.current(folder(drafts.current(parent), m)) for m in numbers)
    for candidate in own, *interrupted_saves.complete_drafts(folder(parent, replica)):
        if candidate.exists() and _mark_in(candidate) == _mark_in(first):
            return candidate, first
    if not own.exists():
        return files.stand_in(own, [first], replica), first
    warn(
        f"{own} is of another save than {first}, so this replica loads the second; to continue "
        "exactly, save on all replicas together, and copy the folder as a whole",
        stacklevel=4,
    )
    return first, first


def compare_disks(first: Path, others: Transport) -> None:
    """Raise on all replicas if their disks hold different saves; collective."""
    if len(set(gather_texts(others, _mark_in(first) or ""))) > 1:
        raise RuntimeError(
            f"the nodes hold different saves in {first.parent}; copy one node's folder to all"
        )


def read_metadata(replica: Path) -> Metadata:
    """Return what a replica's folder holds."""
    with files.naming(replica / ".metadata"):
        return FileSystemReader(replica).read_metadata()


def check_values(replica: Path, shards: Transport) -> None:
    """Raise if a file of a replica is damaged. Each shard checks a part of the saved values."""
    stored: list[Any] = list(read_metadata(replica).storage_data.values())
    for value in stored[shards.rank :: shards.size]:
        path = replica / value.relative_path
        with path.open("rb") as file, files.naming(path):
            file.seek(value.offset)
            files.check_archive(io.BytesIO(file.read(value.length)))


def _mark_in(replica: Path) -> str | None:
    file = replica / _MARK
    if not file.is_file():
        return None
    with files.naming(file):
        text = file.read_text()
        if not re.fullmatch(r"(step )?\d+\n", text):
            raise ValueError(f"{text[:40]!r} is no mark")
    return text
